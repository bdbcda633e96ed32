package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/storage/store"
)

// Config holds the settings of a coordinator's process.
type Config struct {
	// ListenAddr is the HOST:PORT for clients and workers. Port 0 picks a free port. HOST may be an
	// IPv6 address in brackets, or empty for all addresses.
	ListenAddr string
	// GossipAddr is the HOST:PORT for gossip. The default is ListenAddr's host and a free port.
	GossipAddr string
	// JoinAddrs lists the gossip addresses of other members. Workers join by themselves.
	JoinAddrs []string
	// StoreURL is the address of the store, which is passed to OpenStore. Coordinators that share a store elect a
	// leader. The default is a folder named after the port in ListenAddr, or a temporary folder if that port is 0.
	StoreURL string
	// OpenStore opens a store by its address. If it is nil, the store must be a local folder.
	OpenStore func(ctx context.Context, address string) (store.Store, error)
	// AdvertiseAddr is the HOST or HOST:PORT at which other processes reach this coordinator. By default, the port is
	// the one in ListenAddr, and the host is detected automatically.
	AdvertiseAddr string
	// TLS names the certificate, the key and the CA. Without TLS, callers have no roles. If the certificate is
	// self-issued, the gossip and lease keys are derived from the CA's key unless they have files.
	TLS identity.Files
	// CAKeyFile is the file with the private key of one of the CAs in TLS.CA. If it is set, the coordinator signs new
	// certificates for callers that present a certificate or a token.
	CAKeyFile string
	// CertValidity is how long the certificates that the coordinator signs are valid. The default is 30 days.
	CertValidity time.Duration
	// GossipKeyFile holds the keys that encrypt gossip. Without it, gossip is not encrypted.
	GossipKeyFile string
	// LeaseKeyFile holds the keys with which the coordinator signs leases. The default is lease.key in the folder
	// of TLS.Key. The file is not used without TLS.
	LeaseKeyFile string
	// ShareStore lets workers open the store directly, even with TLS.
	ShareStore bool
	// GossipProfile is lan, wan or local. If it is empty, it is chosen from the address.
	GossipProfile string
	// Insecure turns off the safety checks for a coordinator without TLS or a gossip key. Other users may then
	// access the coordinator, and it may listen on addresses other than loopback.
	Insecure bool
	// TelemetryAddrs has the addresses for metrics and profiles.
	TelemetryAddrs telemetry.ListenAddresses
	// ProbeAddr is the HOST:PORT at which /healthz and /leader are served over plain HTTP. Empty disables them.
	ProbeAddr string
	// Version is the binary's version.
	Version string
	// Coordinator has the settings for jobs and workers. Its Logger and Version default to the Logger and Version
	// of this Config. The server itself sets the fields that concern the store and other coordinators.
	Coordinator coordinator.Config
	// Logger gets a line for each state change. Nil means slog's default.
	Logger *slog.Logger
}

// DefaultCertValidity is how long signed certificates are valid by default. It is long enough that certificates don't
// expire while a user is on holiday.
const DefaultCertValidity = 30 * 24 * time.Hour

// withDefaults fills in the zero fields.
func (c Config) withDefaults() Config {
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	if c.OpenStore == nil {
		c.OpenStore = func(_ context.Context, folder string) (store.Store, error) { return store.OpenFolder(folder) }
	}
	c.CertValidity = cmp.Or(c.CertValidity, DefaultCertValidity)
	if c.Coordinator.Logger == nil {
		c.Coordinator.Logger = c.Logger
	}
	if c.Coordinator.Version == "" {
		c.Coordinator.Version = c.Version
	}

	if host, _, err := net.SplitHostPort(c.ListenAddr); err == nil && c.GossipAddr == "" {
		c.GossipAddr = net.JoinHostPort(host, "0")
	}
	return c
}

func (c Config) hasGossipKey() bool { return c.GossipKeyFile != "" || c.TLS.IsSelfIssued() }

// deriveKey derives a symmetric key from the CA's key. The certificate must be self-issued.
func (c Config) deriveKey(purpose identity.KeyPurpose) ([]byte, error) {
	return identity.DeriveKey(identity.CAFiles{Cert: c.TLS.CA, Key: c.TLS.Key}, purpose)
}

// validate rejects invalid addresses. Unless Insecure is set, it also rejects unprotected addresses.
func (c Config) validate() error {
	if err := errors.Join(checkAddress("Listen (--listen)", c.ListenAddr), checkAddress("Gossip (--gossip)", c.GossipAddr)); err != nil {
		return err
	}

	hasTLS, hasGossipKey := c.TLS.IsSet(), c.hasGossipKey()
	return errors.Join(
		identity.CheckListenSecurity(identity.Coordinator, hasTLS, hasGossipKey, c.Insecure, c.ListenAddr, c.GossipAddr),
		c.TelemetryAddrs.Check(hasTLS, c.Insecure),
	)
}

// warnIfExposed logs a warning about unprotected addresses, which are allowed only because Insecure is set.
func (c Config) warnIfExposed() {
	hasTLS, hasGossipKey := c.TLS.IsSet(), c.hasGossipKey()
	if exposure := identity.InsecureListenWarning(identity.Coordinator, hasTLS, hasGossipKey, c.ListenAddr, c.GossipAddr); exposure != "" {
		c.Logger.Warn(exposure + ", as --insecure says")
	}
}

func checkAddress(name, address string) error {
	if _, _, err := net.SplitHostPort(address); err != nil {
		return fmt.Errorf("coordinator: %s is %q; it must be HOST:PORT, an IPv6 address in brackets", name, address)
	}
	return nil
}
