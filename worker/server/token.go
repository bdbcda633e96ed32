package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/worker/agent"
)

// A worker that has a token needs no certificate files. It exchanges the token for a certificate at the leader, and
// renews the certificate before it expires. The certificate is saved in a folder of the user's state folder, which is
// named after the worker and locked while the worker runs.

// certFolderPrefix is the start of the name of a worker's certificate folder. The worker's name follows it.
const certFolderPrefix = "worker-"

// enrollWithToken sets up a certificate for a worker that has a token. After a restart, the worker reuses its earlier
// certificate and name. The returned lock keeps other workers from using the same certificate. A pool's worker is
// replaced rather than restarted, so it keeps its keys only in memory.
func (c Config) enrollWithToken() (Config, *os.File, error) {
	if c.Token == "" {
		return c, nil, nil
	}
	if c.TLS.IsSet() {
		return c, nil, errors.New("--token already provides a certificate: leave out --tls-cert, --tls-key and --tls-ca")
	}

	token, err := identity.ParseToken(c.Token)
	if err != nil {
		return c, nil, fmt.Errorf("--token: %w", err)
	}
	if err := token.RequireGrantsRole(identity.Worker); err != nil {
		return c, nil, fmt.Errorf("--token: %w", err)
	}
	c.Token = ""
	c.TokenAddresses = token.Addresses()
	if len(c.Join) == 0 {
		c.Join = c.TokenAddresses.Gossip
	}

	if c.Labels[protocol.PoolLabel] != "" {
		c.Keys, err = token.CredentialFiles()
		if err != nil {
			return c, nil, fmt.Errorf("--token: %w", err)
		}
		return c, nil, nil
	}

	stateFolder, err := store.MakeStateFolder()
	if err != nil {
		return c, nil, fmt.Errorf("there is no place for the worker's certificate: %w", err)
	}
	dir, lock, err := c.lockCertFolder(stateFolder)
	if err != nil {
		return c, nil, err
	}
	c.Name = strings.TrimPrefix(filepath.Base(dir), certFolderPrefix)

	cert, err := identity.OpenCertStore(dir, token)
	if err != nil {
		// Remove the lock file, and then the folder if it is empty.
		_ = os.Remove(lock.Name())
		_ = os.Remove(dir)
		return c, nil, errors.Join(fmt.Errorf("--token: %w", err), lock.Close())
	}
	c.CertFolder = dir
	c.TLS = cert.TLSFiles()
	if c.GossipKeyFile == "" {
		c.GossipKeyFile = cert.GossipKeyFile()
	}
	return c, lock, nil
}

// lockCertFolder finds and locks the worker's certificate folder. A worker without a name takes the first of this
// host's certificate folders that isn't locked. If all are locked, it creates a new folder.
func (c Config) lockCertFolder(stateFolder string) (dir string, lock *os.File, err error) {
	if c.Name != "" {
		if err := c.validateName(); err != nil {
			return "", nil, err
		}
		dir = filepath.Join(stateFolder, certFolderPrefix+c.Name)
		lock, err = createAndLockFolder(dir)
		if err != nil {
			return "", nil, fmt.Errorf("another worker of the name %s runs here, or its folder can't be used: %w", c.Name, err)
		}
		return dir, lock, nil
	}

	existingFolders, err := filepath.Glob(filepath.Join(stateFolder, certFolderPrefix+shortHostName()+"-*"))
	if err != nil {
		return "", nil, err
	}
	newFolder := filepath.Join(stateFolder, certFolderPrefix+randomWorkerName())
	for _, dir := range append(existingFolders, newFolder) {
		lock, err = createAndLockFolder(dir)
		if err == nil {
			return dir, lock, nil
		}
	}
	return "", nil, fmt.Errorf("there is no place for the worker's certificate: %w", err)
}

// createAndLockFolder creates a folder if necessary, and locks it until the returned file is closed.
func createAndLockFolder(dir string) (*os.File, error) {
	if err := durable.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}

	f, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// dialCoordinator connects to a coordinator, after renewing the certificate if that is due.
func (s *Server) dialCoordinator(address string) (agent.Conn, error) {
	s.lastDialedLeader.Store(address)
	if err := s.renewCertificateIfDue(context.Background()); err != nil {
		return nil, err
	}
	return s.coordinatorFinder.dialAnyCoordinator(address)
}

// renewCertificateIfDue renews the worker's own certificate, if it has one and the renewal is due.
func (s *Server) renewCertificateIfDue(ctx context.Context) error {
	if s.ownCertificate == nil {
		return nil
	}
	// Dial the leader, because only the leader signs certificates.
	leader, _ := s.lastDialedLeader.Load().(string)
	dialLeader := func() (identity.CoordinatorConn, error) { return s.coordinatorFinder.dialAnyCoordinator(leader) }
	return s.ownCertificate.RenewIfDue(ctx, s.config.Name, s.config.Logger, dialLeader)
}

// tokenCoordinatorAddresses returns the coordinators' addresses that are in the token, or that the last certificate
// renewal has returned. It omits host names that don't currently resolve, because gRPC would wait for their lookups
// before it dials the other addresses again. If that leaves nothing, it returns the names, so that the dial reports why
// they fail.
func (s *Server) tokenCoordinatorAddresses() []string {
	if s.ownCertificate == nil {
		return nil
	}

	all := slices.Concat(s.config.TokenAddresses.Servers, s.ownCertificate.CoordinatorAddresses())
	var resolvable []string
	for _, address := range all {
		if len(s.tokenHostResolver.LatestAddresses(gossip.HostFromAddress(address))) > 0 {
			resolvable = append(resolvable, address)
		}
	}
	if len(resolvable) == 0 {
		return all
	}
	return resolvable
}
