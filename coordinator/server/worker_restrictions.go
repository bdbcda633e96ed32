package server

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// configureWorkerRestrictions limits what workers may do: it turns on signed leases, and makes workers reach the store
// through the coordinator. Both features need TLS, because they rely on knowing each worker's identity.
func (s *Server) configureWorkerRestrictions() (err error) {
	c := &s.config
	if !c.TLS.IsSet() {
		return nil
	}

	path := cmp.Or(c.LeaseKeyFile, filepath.Join(filepath.Dir(c.TLS.Key), "lease.key"))
	s.leaseKeys, err = gossip.OpenKeyFile("lease", path, c.Logger)
	if errors.Is(err, fs.ErrNotExist) && c.TLS.IsSelfIssued() && c.LeaseKeyFile == "" {
		s.leaseKeys, err = c.deriveLeaseKeys()
	}
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("a coordinator with TLS needs a key to sign leases, and %s does not exist: "+
			"`millrace admin certs DIR` adds lease.key to the folder of your authority, or use `openssl rand -base64 32 >lease.key`; "+
			"give the same file to every coordinator (--lease-key-file), and to no worker", path)
	}
	if err != nil {
		return err
	}

	c.Coordinator.LeaseSigningKeys = s.leaseKeys.Keys
	c.Coordinator.ProxyWorkerStoreAccess = !c.ShareStore
	return nil
}

func (c Config) deriveLeaseKeys() (*gossip.KeyFile, error) {
	key, err := c.deriveKey(identity.LeaseKey)
	if err != nil {
		return nil, err
	}
	return gossip.NewInMemoryKeyFile("lease", key, c.Logger)
}
