package api

import (
	"context"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/renewal"
)

// This file supplies the certificate for each new connection, and renews a saved login. An open connection needs no
// renewal, because only its handshake checks the certificate's dates.

const (
	// minRenewalPause is the first pause after an attempt to renew a login.
	minRenewalPause = 100 * time.Millisecond
	// maxRenewalPause is the longest pause between two checks. A single long timer wouldn't notice a new login, and stands
	// still while the machine is suspended.
	maxRenewalPause = 10 * time.Minute
)

// keySource has the latest valid keys from a set of files.
type keySource struct {
	paths mtls.Files

	mu       sync.Mutex
	keys     *mtls.Keys
	fileCert *x509.Certificate // what the files last contained; older than keys if a renewal could not be saved
}

func openKeySource(paths mtls.Files) (*keySource, error) {
	keys, err := paths.Read()
	if err != nil {
		return nil, err
	}
	return &keySource{paths: paths, keys: keys, fileCert: keys.Cert.Leaf}, nil
}

func (s *keySource) dialOption() grpc.DialOption {
	return grpc.WithTransportCredentials(mtls.ClientCredentials(mtls.ClientConfig(s.latestKeys, mtls.Coordinator)))
}

// latestKeys reads the files again. If they can't be read, it keeps the old keys, because a renewed certificate may be
// only half written.
func (s *keySource) latestKeys() *mtls.Keys {
	s.mu.Lock()
	defer s.mu.Unlock()
	read, err := s.paths.Read()
	if err != nil {
		return s.keys
	}

	hasUnsavedRenewal := !s.keys.Cert.Leaf.Equal(s.fileCert)
	if !hasUnsavedRenewal || !read.Cert.Leaf.Equal(s.fileCert) {
		s.keys = read
		s.fileCert = read.Cert.Leaf
	}
	return s.keys
}

// startRenewingLogin renews the login whenever it is due. The function stop waits for a renewal that is in progress.
func (s *keySource) startRenewingLogin(addresses string, options []grpc.DialOption) (stop func()) {
	// Repeat the login's credentials, in case a later option has replaced them with somebody else's.
	options = append(slices.Clip(options), s.dialOption())
	ctx, cancel := context.WithCancel(context.Background())
	var loop sync.WaitGroup
	loop.Go(func() {
		var backoff time.Duration
		for {
			cert := s.latestKeys().Cert.Leaf
			pause := min(time.Until(renewal.DueAt(cert)), maxRenewalPause)
			if pause > 0 {
				backoff = 0
			} else {
				if err := s.renewLogin(addresses, options); err != nil {
					slog.Warn("millrace: cannot renew the saved login; if it expires, ask an operator for a token, then run millrace login",
						"file", s.paths.Cert, "expires", cert.NotAfter, "error", err)
				}
				backoff = doubling.Next(backoff, minRenewalPause, maxRenewalPause)
				pause = backoff
			}
			if err := sleep.For(ctx, pause); err != nil {
				return
			}
		}
	})
	return func() {
		cancel()
		loop.Wait()
	}
}

// renewLogin obtains a new certificate, and uses it even if it can't be saved.
func (s *keySource) renewLogin(addresses string, options []grpc.DialOption) error {
	if _, err := os.Stat(s.paths.Cert); err != nil { // the user has logged out
		return err
	}
	conn, err := newLeaderConn(addresses, slices.Clip(options))
	if err != nil {
		return err
	}
	defer conn.Close()

	files, err := renewal.Request(context.Background(), conn, "")
	if err != nil {
		return AsError(err)
	}
	keys, err := files.ParseKeys(s.paths)
	if err != nil {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.keys = keys
	if err := files.Save(filepath.Dir(s.paths.Cert)); err != nil {
		return fmt.Errorf("the new certificate lasts only until this program exits: %w", err)
	}
	return nil
}
