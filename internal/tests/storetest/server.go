package storetest

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// emulator describes a program that emulates a cloud provider. scripts/servers installs these programs.
type emulator struct {
	program      string
	args         func(port, dir string) []string
	env          []string // for the server and its clients
	healthPath   string   // if set, the server is not ready before this path responds with status 200
	createBucket func(endpoint, name string) (bucketClient, error)
	// These templates pass the endpoint (%s) to a client. The first is for a bucket's URL, and the second is an
	// environment variable.
	urlQueryFormat, endpointEnvFormat string
}

// Azurite's well-known development account and key.
const (
	azuriteAccount = "devstoreaccount1"
	azuriteKey     = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
)

// emulators are indexed by URL scheme.
var emulators = map[string]emulator{
	"s3": {
		program: "minio",
		args: func(port, dir string) []string {
			return []string{"server", "--quiet", "--certs-dir", filepath.Join(dir, "certs"), "--address", "127.0.0.1:" + port, filepath.Join(dir, "data")}
		},
		env: []string{
			"MINIO_ROOT_USER=user", "MINIO_ROOT_PASSWORD=password", "MINIO_BROWSER=off", "MINIO_UPDATE=off",
			"AWS_ACCESS_KEY_ID=user", "AWS_SECRET_ACCESS_KEY=password",
		},
		// MinIO serves requests before it has loaded the buckets' policies and its users.
		healthPath:        "/minio/health/cluster",
		createBucket:      createS3Bucket,
		urlQueryFormat:    "?endpoint=%s",
		endpointEnvFormat: "AWS_ENDPOINT_URL=%s",
	},
	"gs": {
		program: "fake-gcs-server",
		args: func(port, _ string) []string {
			return []string{"-backend", "memory", "-scheme", "http", "-host", "127.0.0.1", "-port", port, "-external-url", "http://127.0.0.1:" + port}
		},
		createBucket:      createGCSBucket,
		urlQueryFormat:    "?endpoint=%s",
		endpointEnvFormat: "STORAGE_EMULATOR_HOST=%s",
	},
	"az": {
		program: "azurite-blob",
		args: func(port, dir string) []string {
			return []string{"--blobHost", "127.0.0.1", "--blobPort", port, "--location", dir, "--silent", "--disableTelemetry"}
		},
		env:               []string{"AZURE_STORAGE_ACCOUNT=" + azuriteAccount, "AZURE_STORAGE_KEY=" + azuriteKey},
		createBucket:      createAzureContainer,
		urlQueryFormat:    "?account=" + azuriteAccount + "&endpoint=%s/" + azuriteAccount,
		endpointEnvFormat: "AZURE_STORAGE_SERVICE_ENDPOINT=%s/" + azuriteAccount,
	},
}

// Schemes lists the URL schemes that have an emulator.
var Schemes = []string{"az", "gs", "s3"}

// Server is an emulator with one bucket, on loopback.
type Server struct {
	emulator
	scheme, programPath, dataDir, address string
	process                               *exec.Cmd
	exited                                chan struct{} // closed when the process has ended
}

// NewServer starts an emulator. It skips the test if the program is not installed.
func NewServer(t testing.TB, scheme string) *Server {
	t.Helper()
	longtest.Skip(t)
	s, err := StartServer(scheme)
	if errors.Is(err, errNotInstalled) {
		t.Skip("SKIPPED:", err)
	} else if err != nil {
		t.Fatal(err)
	}
	return s
}

var errNotInstalled = errors.New("run scripts/servers")

// StartServer starts an emulator outside a test.
func StartServer(scheme string) (s *Server, err error) {
	s = &Server{emulator: emulators[scheme], scheme: scheme}
	s.programPath, err = findProgram(s.program)
	if err != nil {
		return nil, fmt.Errorf("there is no %s: %w", s.program, errNotInstalled)
	}
	if err := s.setUpAndStart(); err != nil {
		return nil, fmt.Errorf("start %s: %w", s.program, err)
	}
	return s, nil
}

// URL returns the bucket's URL.
func (s *Server) URL() string {
	return s.scheme + "://bucket" + fmt.Sprintf(s.urlQueryFormat, s.Endpoint())
}

// Endpoint returns the emulator's own URL.
func (s *Server) Endpoint() string { return "http://" + s.address }

// Env returns the environment variables that the bucket's clients need.
func (s *Server) Env() []string { return s.env }

// findProgram looks for a program on PATH, and in the folder where scripts/servers installs it.
func findProgram(program string) (string, error) {
	if path, err := exec.LookPath(program); err == nil {
		return path, nil
	}
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	return exec.LookPath(filepath.Join(cache, "millrace", "servers", program))
}

func (s *Server) setUpAndStart() error {
	ports, err := harness.FreePorts(1)
	if err != nil {
		return err
	}

	s.address = "127.0.0.1:" + ports[0]
	s.dataDir, err = os.MkdirTemp("", "millrace-servers-")
	if err != nil {
		return err
	}
	if err := s.Start(); err != nil {
		return err
	}
	_, err = s.createBucket(s.Endpoint(), "bucket")
	return err
}

// Start starts the server. After Kill, it reuses the address and the data folder.
func (s *Server) Start() error {
	_, port, _ := net.SplitHostPort(s.address)
	s.process = exec.Command(s.programPath, s.args(port, s.dataDir)...)
	s.process.Dir = s.dataDir
	s.process.Env = append(os.Environ(), s.env...)
	if err := s.process.Start(); err != nil {
		return err
	}

	s.exited = make(chan struct{})
	go func() {
		defer close(s.exited)
		s.process.Wait() //nolint:errcheck // ProcessState has the status
	}()
	return s.awaitReady()
}

// awaitReady waits until the server is ready or has ended. It has no time limit of its
// own, because Azurite can take over a minute to start on a busy machine.
func (s *Server) awaitReady() error {
	for !s.isReady() {
		select {
		case <-s.exited:
			return fmt.Errorf("the server ended before it was ready: %v", s.process.ProcessState)
		case <-time.After(20 * time.Millisecond):
		}
	}
	return nil
}

func (s *Server) isReady() bool {
	client := http.Client{Timeout: 10 * time.Second}
	response, err := client.Head(s.Endpoint() + s.healthPath)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return s.healthPath == "" || response.StatusCode == http.StatusOK
}

// Kill kills the server.
func (s *Server) Kill() error {
	err := s.process.Process.Kill()
	<-s.exited
	return err
}

// Close kills the server and removes its data.
func (s *Server) Close() error { return errors.Join(s.Kill(), os.RemoveAll(s.dataDir)) }
