package kubernetes

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	// accountFolder is where Kubernetes puts the files of a pod's service account.
	accountFolder  = "/var/run/secrets/kubernetes.io/serviceaccount"
	requestTimeout = 30 * time.Second
	// maxAnswerBytes limits a response. It is enough for the descriptions of about 10,000 pods.
	maxAnswerBytes = 128 << 20
)

// errNotFound is the API server's answer about an object that doesn't exist.
var errNotFound = errors.New("not found")

// client calls the API server about the objects of one namespace.
type client struct {
	http      *http.Client
	server    string // a URL without a path
	namespace string
	tokenFile string
}

// podClient returns a client with the service account of the pod in which this process runs.
func podClient() (*client, error) {
	namespace, errNamespace := os.ReadFile(filepath.Join(accountFolder, "namespace"))
	ca, errCA := os.ReadFile(filepath.Join(accountFolder, "ca.crt"))
	if err := cmp.Or(errNamespace, errCA); err != nil {
		return nil, fmt.Errorf("the pool must run in a pod with a service account: %w", err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	return &client{
		http:      &http.Client{Timeout: requestTimeout, Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}},
		server:    "https://" + net.JoinHostPort(os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")),
		namespace: strings.TrimSpace(string(namespace)),
		tokenFile: filepath.Join(accountFolder, "token"),
	}, nil
}

// call sends a request for a path such as "jobs/NAME", and decodes the answer. The body and the answer may
// be nil.
func (c *client) call(ctx context.Context, method, path string, body, answer any) error {
	request, err := c.request(ctx, method, path, body)
	if err != nil {
		return err
	}
	response, err := c.http.Do(request)
	if err != nil {
		return fmt.Errorf("reach Kubernetes: %w", err)
	}
	defer response.Body.Close()
	text, err := io.ReadAll(http.MaxBytesReader(nil, response.Body, maxAnswerBytes))
	switch {
	case err != nil:
		return fmt.Errorf("read the answer of Kubernetes: %w", err)
	case response.StatusCode == http.StatusNotFound:
		return fmt.Errorf("%s: %w in the namespace %s: apply the manifests again", path, errNotFound, c.namespace)
	case response.StatusCode >= http.StatusMultipleChoices:
		var status struct{ Message string }
		_ = json.Unmarshal(text, &status) // ignore the error, because a proxy's answer may not be JSON
		return fmt.Errorf("refused by Kubernetes: %s", cmp.Or(status.Message, response.Status))
	case answer == nil:
		return nil
	}
	return json.Unmarshal(text, answer)
}

func (c *client) request(ctx context.Context, method, path string, body any) (*http.Request, error) {
	token, err := os.ReadFile(c.tokenFile) // read it for every request, because the kubelet replaces it every hour
	if err != nil {
		return nil, err
	}
	var text []byte
	if body != nil {
		if text, err = json.Marshal(body); err != nil {
			return nil, err
		}
	}
	group := "/api/v1"
	if strings.HasPrefix(path, "jobs") {
		group = "/apis/batch/v1"
	}
	request, err := http.NewRequestWithContext(ctx, method, c.server+group+"/namespaces/"+c.namespace+"/"+path, bytes.NewReader(text))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
	request.Header.Set("Content-Type", "application/json")
	if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	return request, nil
}

// list returns the API objects at a path, which may include a query string.
func list[T any](ctx context.Context, c *client, path string) ([]T, error) {
	var answer struct{ Items []T }
	err := c.call(ctx, http.MethodGet, path, nil, &answer)
	return answer.Items, err
}
