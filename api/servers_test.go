package api_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/server"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// These helpers panic on errors, because the examples that use them have no *testing.T.

// startCluster starts a coordinator and a worker in this process.
func startCluster() (client *api.Client, stop func()) {
	folder := must(os.MkdirTemp("", "millrace-example-"))
	cluster := must(embedded.Start(embedded.Config{Slots: 2, MemoryBytes: 256 << 20, Folder: folder, Logger: slog.New(slog.DiscardHandler)}))
	return cluster.Client, func() { check(errors.Join(cluster.Close(), os.RemoveAll(folder))) }
}

// startCoordinatorWithTLS starts a coordinator on a free port. The returned key folder has a client certificate
// with the name "client". The coordinator's own certificate contains no host name.
func startCoordinatorWithTLS() (addr, keyFolder string, stop func()) {
	keyFolder = must(os.MkdirTemp("", "millrace-example-"))
	check(identity.MakeCA(keyFolder, time.Hour))
	issue(keyFolder, identity.Client)
	check(os.WriteFile(filepath.Join(keyFolder, "lease.key"), []byte(gossip.NewKey()), 0o600))
	s := must(server.New(server.Config{Listen: "127.0.0.1:0", TLS: issue(keyFolder, identity.Coordinator), Logger: slog.New(slog.DiscardHandler)}))
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() { ended <- s.Run(ctx) }()
	return s.Addr(), keyFolder, func() {
		cancel()
		check(errors.Join(<-ended, os.RemoveAll(keyFolder)))
	}
}

// issue creates a certificate for a role, and uses the role as the certificate's name.
func issue(keyFolder string, role identity.Role) identity.Files {
	return must(identity.Issue(keyFolder, string(role), []identity.Role{role}, nil, time.Hour))
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}
