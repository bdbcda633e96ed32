package network

import (
	"cmp"
	"errors"
	"net"
	"net/http"
	"net/url"
	"sync"
	"time"
)

// AddressOf returns the HOST:PORT of an HTTP URL.
func AddressOf(to *url.URL) string {
	port := "443"
	if to.Scheme == "http" {
		port = "80"
	}
	return net.JoinHostPort(to.Hostname(), cmp.Or(to.Port(), port))
}

// Client sends HTTP requests to allowed addresses, with each address's certificate and CA. A URL such as
// https://user@host/ logs in with the address's password. Redirects are returned and not followed, because they
// could lead to any address. Errors that a retry can't fix have the type *processor.Failure.
type Client struct {
	rules   *Rules
	service Service
	timeout time.Duration

	mu      sync.Mutex
	clients map[string]*http.Client // by address
}

// Client returns a client for a service. The timeout covers a request and its whole answer.
func (r *Rules) Client(service Service, timeout time.Duration) *Client {
	return &Client{rules: r, service: service, timeout: timeout, clients: map[string]*http.Client{}}
}

// Do sends a request. Its errors leave out the URL, whose path may be a secret.
func (c *Client) Do(request *http.Request) (*http.Response, error) {
	access, err := c.rules.Access(c.service, AddressOf(request.URL))
	if err != nil {
		return nil, err
	}
	if _, complete := request.URL.User.Password(); request.URL.User != nil && !complete {
		password, err := access.Password(request.URL.Scheme == "https")
		if err != nil {
			return nil, err
		}
		request = request.Clone(request.Context())
		request.SetBasicAuth(request.URL.User.Username(), password)
	}
	client, err := c.clientFor(access)
	if err != nil {
		return nil, err
	}
	answer, err := client.Do(request)
	if of, is := errors.AsType[*url.Error](err); is {
		// Drop the connections, so that the next request reads the certificates again.
		c.CloseIdleConnections()
		return nil, access.Explain(of.Err)
	}
	return answer, err
}

func (c *Client) clientFor(access Access) (*http.Client, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if client := c.clients[access.address]; client != nil {
		return client, nil
	}
	config, err := access.TLS()
	if err != nil {
		return nil, err
	}
	config.ServerName = "" // let net/http set the name, because a proxy has a different one
	c.clients[access.address] = &http.Client{
		Timeout:       c.timeout,
		Transport:     &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: config, IdleConnTimeout: time.Minute},
		CheckRedirect: stayHere,
	}
	return c.clients[access.address], nil
}

func stayHere(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

// CloseIdleConnections closes the connections that no request uses.
func (c *Client) CloseIdleConnections() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, client := range c.clients {
		client.CloseIdleConnections()
	}
	clear(c.clients)
}
