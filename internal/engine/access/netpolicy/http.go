package netpolicy

import (
	"cmp"
	"errors"
	"net"
	"net/http"
	"net/url"
	"sync"
	"time"
)

// HostPort returns the HOST:PORT of an HTTP URL.
func HostPort(to *url.URL) string {
	port := "443"
	if to.Scheme == "http" {
		port = "80"
	}
	return net.JoinHostPort(to.Hostname(), cmp.Or(to.Port(), port))
}

// HTTPClient sends HTTP requests to allowed addresses, with each address's certificate and CA. A URL such as
// https://user@host/ logs in with the address's password. Redirects are returned and not followed, because they
// could lead to any address. Errors that a retry can't fix have the type *processor.Failure.
type HTTPClient struct {
	rules   *Rules
	service Service
	timeout time.Duration

	mu               sync.Mutex
	clientsByAddress map[string]*http.Client
}

// NewHTTPClient returns a client for a service. The timeout covers a request and reading its whole response.
func (r *Rules) NewHTTPClient(service Service, timeout time.Duration) *HTTPClient {
	return &HTTPClient{rules: r, service: service, timeout: timeout, clientsByAddress: map[string]*http.Client{}}
}

// Do sends a request. Its errors leave out the URL, whose path may be a secret.
func (c *HTTPClient) Do(request *http.Request) (*http.Response, error) {
	policy, err := c.rules.Authorize(c.service, HostPort(request.URL))
	if err != nil {
		return nil, err
	}

	// If the URL names a user but no password, supply the password that is configured for the address.
	if _, hasPassword := request.URL.User.Password(); request.URL.User != nil && !hasPassword {
		password, err := policy.Password(request.URL.Scheme == "https")
		if err != nil {
			return nil, err
		}
		request = request.Clone(request.Context())
		request.SetBasicAuth(request.URL.User.Username(), password)
	}

	client, err := c.clientFor(policy)
	if err != nil {
		return nil, err
	}
	response, err := client.Do(request)
	if urlErr, ok := errors.AsType[*url.Error](err); ok {
		// Drop the connections, so that the next request reads the certificates again.
		c.CloseIdleConnections()
		return nil, policy.AddTLSHint(urlErr.Err)
	}
	return response, err
}

// clientFor returns the cached client for an address, or creates one. Each address has its own client, so that a
// certificate is never presented to another server.
func (c *HTTPClient) clientFor(policy AddressPolicy) (*http.Client, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if client := c.clientsByAddress[policy.address]; client != nil {
		return client, nil
	}

	config, err := policy.LoadTLSConfig()
	if err != nil {
		return nil, err
	}
	config.ServerName = "" // let net/http set the name, because a proxy has a different one
	c.clientsByAddress[policy.address] = &http.Client{
		Timeout:       c.timeout,
		Transport:     &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: config, IdleConnTimeout: time.Minute},
		CheckRedirect: refuseRedirects,
	}
	return c.clientsByAddress[policy.address], nil
}

func refuseRedirects(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

// CloseIdleConnections closes the connections that no request uses. It also discards the cached clients, so that later
// requests load the TLS files again.
func (c *HTTPClient) CloseIdleConnections() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, client := range c.clientsByAddress {
		client.CloseIdleConnections()
	}
	clear(c.clientsByAddress)
}
