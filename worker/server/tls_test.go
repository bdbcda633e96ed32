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

// certificates returns certificates for a coordinator and a worker, by name.
func certificates(t *testing.T) map[string]identity.Files {
	t.Helper()
	dir := t.TempDir()
	if err := identity.MakeCA(dir, 2*time.Hour); err != nil {
		t.Fatal(err)
	}
	all := map[string]identity.Files{}
	for name, role := range map[string]identity.Role{"coordinator": identity.Coordinator, "worker": identity.Worker} {
		files, err := identity.Issue(dir, name, []identity.Role{role}, []string{"127.0.0.1"}, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		all[name] = files
	}
	return all
}

func reloader(t *testing.T, files identity.Files) *identity.Reloader {
	t.Helper()
	k, err := identity.Open(files)
	if err != nil {
		t.Fatal(err)
	}
	k.LogTo(quiet())
	return k
}

// A worker with TLS connects to a coordinator that has a coordinator's certificate.
func TestACoordinatorWithACertificate(t *testing.T) {
	certs := certificates(t)
	b := openWith(t, "127.0.0.1:0", nil, grpc.Creds(reloader(t, certs["coordinator"]).ServerCredentials()))
	start(t, b.gossip.Addr(), func(c *Config) { c.TLS = certs["worker"] })
	hear(t, b, attach)
}

// A worker sends nothing to a server that only claims to be a coordinator.
func TestAFalseCoordinator(t *testing.T) {
	certs := certificates(t)
	b := openWith(t, "127.0.0.1:0", nil, grpc.Creds(reloader(t, certs["worker"]).ServerCredentials()))
	log := newWatched("no session", "coordinator")
	start(t, b.gossip.Addr(), func(c *Config) { c.TLS, c.Logger = certs["worker"], log.logger() })
	<-log.seen
	select {
	case r := <-b.heard:
		t.Errorf("it was told %v", r)
	default:
	}
}

// watched is a log writer that detects a line with the given words.
type watched struct {
	words []string
	seen  chan struct{}
}

func newWatched(words ...string) *watched { return &watched{words, make(chan struct{}, 1)} }

// Write checks a line for the words.
func (w *watched) Write(line []byte) (int, error) {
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

func (w *watched) logger() *slog.Logger { return slog.New(slog.NewTextHandler(w, nil)) }

// The worker warns if jobs could read its key.
func TestAKeyInADataFolder(t *testing.T) {
	certs := certificates(t)
	b := openWith(t, "127.0.0.1:0", nil, grpc.Creds(reloader(t, certs["coordinator"]).ServerCredentials()))
	log := newWatched("level=WARN", "data folder", certs["worker"].Key)
	start(t, b.gossip.Addr(), func(c *Config) {
		c.TLS, c.Logger, c.DataRoots = certs["worker"], log.logger(), []string{filepath.Dir(certs["worker"].Key)}
	})
	<-log.seen
}
