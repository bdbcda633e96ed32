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
	"github.com/millrace/millrace/internal/tests/must"
)

// These helpers panic on errors, because the examples that use them have no *testing.T.

// startCluster starts a coordinator and a worker in this process.
func startCluster() (client *api.Client, stop func()) {
	folder := must.Get(os.MkdirTemp("", "millrace-example-"))
	cluster := must.Get(embedded.Start(embedded.Config{Slots: 2, MemoryBytes: 256 << 20, TempDir: folder, Logger: slog.New(slog.DiscardHandler)}))
	return cluster.Client, func() { must.Do(errors.Join(cluster.Close(), os.RemoveAll(folder))) }
}

// startCoordinatorWithTLS starts a coordinator on a free port. The returned key folder has a client certificate
// with the name "client". The coordinator's own certificate contains no host name.
func startCoordinatorWithTLS(adjust ...func(c *server.Config, keyFolder string)) (addr, keyFolder string, stop func()) {
	keyFolder = must.Get(os.MkdirTemp("", "millrace-example-"))
	must.Do(identity.CreateCA(keyFolder, time.Hour))
	issueCertificate(keyFolder, identity.Client)
	must.Do(os.WriteFile(filepath.Join(keyFolder, "lease.key"), []byte(gossip.NewKey()), 0o600))
	config := server.Config{ListenAddr: "127.0.0.1:0", TLS: issueCertificate(keyFolder, identity.Coordinator), Logger: slog.New(slog.DiscardHandler)}
	for _, change := range adjust {
		change(&config, keyFolder)
	}
	s := must.Get(server.New(config))
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() { ended <- s.Run(ctx) }()
	return s.Addr(), keyFolder, func() {
		cancel()
		must.Do(errors.Join(<-ended, os.RemoveAll(keyFolder)))
	}
}

// issueCertificate creates a certificate for a role, and uses the role as the certificate's name.
func issueCertificate(keyFolder string, role identity.Role) identity.Files {
	return must.Get(identity.IssueCertificate(keyFolder, string(role), []identity.Role{role}, nil, time.Hour))
}
