package server

import (
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/internal/cluster/identity"
)

// issueCertificates returns certificates for a coordinator and a worker, by name.
func issueCertificates(t *testing.T) map[string]identity.Files {
	t.Helper()
	dir := t.TempDir()
	if err := identity.CreateCA(dir, 2*time.Hour); err != nil {
		t.Fatal(err)
	}
	all := map[string]identity.Files{}
	for name, role := range map[string]identity.Role{"coordinator": identity.Coordinator, "worker": identity.Worker} {
		files, err := identity.IssueCertificate(dir, name, []identity.Role{role}, []string{"127.0.0.1"}, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		all[name] = files
	}
	return all
}

func openReloader(t *testing.T, files identity.Files) *identity.CertReloader {
	t.Helper()
	k, err := identity.OpenCertReloader(files)
	if err != nil {
		t.Fatal(err)
	}
	k.StartLogging(testLogger())
	return k
}

// A worker with TLS connects to a coordinator that has a coordinator's certificate.
func TestTLS_AcceptsCoordinatorCertificate(t *testing.T) {
	certs := issueCertificates(t)
	b := startFakeCoordinatorWith(t, "127.0.0.1:0", nil, grpc.Creds(openReloader(t, certs["coordinator"]).ServerCredentials()))
	startWorker(t, b.gossip.AdvertisedAddress(), func(c *Config) { c.TLS = certs["worker"] })
	awaitRequest(t, b, matchAttach)
}

// A worker sends nothing to a server that only claims to be a coordinator.
func TestTLS_RejectsServerWithoutCoordinatorRole(t *testing.T) {
	certs := issueCertificates(t)
	b := startFakeCoordinatorWith(t, "127.0.0.1:0", nil, grpc.Creds(openReloader(t, certs["worker"]).ServerCredentials()))
	log := newLogWatcher("no session", "coordinator")
	startWorker(t, b.gossip.AdvertisedAddress(), func(c *Config) { c.TLS, c.Logger = certs["worker"], log.logger() })
	<-log.seen
	select {
	case r := <-b.requests:
		t.Errorf("it was told %v", r)
	default:
	}
}

// logWatcher is a log writer that detects a line with the given words.
type logWatcher struct {
	words []string
	seen  chan struct{}
}

func newLogWatcher(words ...string) *logWatcher { return &logWatcher{words, make(chan struct{}, 1)} }

// Write checks a line for the words.
func (w *logWatcher) Write(line []byte) (int, error) {
	for _, word := range w.words {
		if !strings.Contains(string(line), word) {
			return len(line), nil
		}
	}
	select {
	case w.seen <- struct{}{}:
	default:
	}
	return len(line), nil
}

func (w *logWatcher) logger() *slog.Logger { return slog.New(slog.NewTextHandler(w, nil)) }

// The worker warns if jobs could read its key.
func TestTLS_WarnsIfKeyIsInDataRoot(t *testing.T) {
	certs := issueCertificates(t)
	b := startFakeCoordinatorWith(t, "127.0.0.1:0", nil, grpc.Creds(openReloader(t, certs["coordinator"]).ServerCredentials()))
	log := newLogWatcher("level=WARN", "data folder", certs["worker"].Key)
	startWorker(t, b.gossip.AdvertisedAddress(), func(c *Config) {
		c.TLS, c.Logger, c.DataRoots = certs["worker"], log.logger(), []string{filepath.Dir(certs["worker"].Key)}
	})
	<-log.seen
}
