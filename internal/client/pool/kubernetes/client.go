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
	// serviceAccountFolder is where Kubernetes puts the files of a pod's service account.
	serviceAccountFolder = "/var/run/secrets/kubernetes.io/serviceaccount"
	requestTimeout       = 30 * time.Second
	// maxResponseBytes limits a response. It is enough for the descriptions of about 10,000 pods.
	maxResponseBytes = 128 << 20
)

// errNotFound is the API server's response about an object that doesn't exist.
var errNotFound = errors.New("not found")

// apiClient calls the API server about the objects of one namespace.
type apiClient struct {
	http      *http.Client
	serverURL string // a URL without a path
	namespace string
	tokenFile string
}

// newInClusterClient returns a client with the service account of the pod in which this process runs.
func newInClusterClient() (*apiClient, error) {
	namespace, errNamespace := os.ReadFile(filepath.Join(serviceAccountFolder, "namespace"))
	ca, errCA := os.ReadFile(filepath.Join(serviceAccountFolder, "ca.crt"))
	if err := cmp.Or(errNamespace, errCA); err != nil {
		return nil, fmt.Errorf("this command runs only in a pod with a service account; install the Helm chart (see docs/guides/install.md#install-a-cluster-on-kubernetes): %w", err)
	}

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	return &apiClient{
		http:      &http.Client{Timeout: requestTimeout, Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}},
		serverURL: "https://" + net.JoinHostPort(os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")),
		namespace: strings.TrimSpace(string(namespace)),
		tokenFile: filepath.Join(serviceAccountFolder, "token"),
	}, nil
}

// call sends a request for a path such as "jobs/NAME", and decodes the response into result. Both body and result may
// be nil.
func (c *apiClient) call(ctx context.Context, method, path string, body, result any) error {
	request, err := c.newRequest(ctx, method, path, body)
	if err != nil {
		return err
	}

	response, err := c.http.Do(request)
	if err != nil {
		return fmt.Errorf("reach Kubernetes: %w", err)
	}
	defer response.Body.Close()

	text, err := io.ReadAll(http.MaxBytesReader(nil, response.Body, maxResponseBytes))
	switch {
	case err != nil:
		return fmt.Errorf("read the response from Kubernetes: %w", err)
	case response.StatusCode == http.StatusNotFound:
		return fmt.Errorf("%s: %w in the namespace %s: run helm upgrade to restore it", path, errNotFound, c.namespace)
	case response.StatusCode >= http.StatusMultipleChoices:
		var status struct{ Message string }
		_ = json.Unmarshal(text, &status) // ignore the error, because a proxy's response may not be JSON
		return fmt.Errorf("refused by Kubernetes: %s", cmp.Or(status.Message, response.Status))
	case result == nil:
		return nil
	}
	return json.Unmarshal(text, result)
}

func (c *apiClient) newRequest(ctx context.Context, method, path string, body any) (*http.Request, error) {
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
	request, err := http.NewRequestWithContext(ctx, method, c.serverURL+group+"/namespaces/"+c.namespace+"/"+path, bytes.NewReader(text))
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

// listObjects returns the API objects at a path, which may include a query string.
func listObjects[T any](ctx context.Context, c *apiClient, path string) ([]T, error) {
	var response struct{ Items []T }
	err := c.call(ctx, http.MethodGet, path, nil, &response)
	return response.Items, err
}
