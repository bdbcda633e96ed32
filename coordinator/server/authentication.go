package server

import (
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// authentication holds the means by which a coordinator authenticates connections. The zero value authenticates nobody.
type authentication struct {
	serverCredentials credentials.TransportCredentials // nil with --insecure
	serverOptions     []grpc.ServerOption
	peerDialOptions   []grpc.DialOption // for calls to other coordinators
	signer            *identity.Signer  // nil without Config.CAKeyFile
}

// setUpAuthentication chooses how to authenticate connections. Without TLS, the coordinator accepts only its own Unix
// user, unless Config.Insecure is set.
func (s *Server) setUpAuthentication() (authentication, error) {
	switch {
	case s.config.TLS.IsSet():
		return s.setUpTLS()
	case s.config.CAKeyFile != "":
		return authentication{}, errors.New("--tls-ca-key also needs --tls-cert, --tls-key and --tls-ca")
	case s.config.Insecure:
		return authentication{}, nil
	}
	return authentication{
		serverCredentials: identity.SameUserCredentials(),
		peerDialOptions:   []grpc.DialOption{grpc.WithTransportCredentials(identity.SameUserCredentials())},
	}, nil
}

// setUpTLS loads the coordinator's certificate into s.certReloader, and returns the credentials for mutual TLS.
func (s *Server) setUpTLS() (authentication, error) {
	s.renewOwnCertificateIfDue() // it may have expired while the coordinator was down
	reloader, err := identity.OpenCertReloader(s.config.TLS)
	if err != nil {
		return authentication{}, err
	}
	if err := reloader.RequireOwnRole(identity.Coordinator); err != nil {
		return authentication{}, err
	}

	reloader.StartLogging(s.config.Logger)
	s.certReloader = reloader
	s.config.Coordinator.Bans = reloader.Bans()
	s.config.Coordinator.CertificateExpiry = reloader.ExpiresAt

	if s.config.TLS.IsSelfIssued() && s.config.GossipKeyFile == "" {
		s.derivedGossipKey, err = s.config.deriveKey(identity.GossipKey)
		if err != nil {
			return authentication{}, err
		}
	}

	var signer *identity.Signer
	if s.config.CAKeyFile != "" {
		if signer, err = reloader.NewSigner(s.config.CAKeyFile, s.config.CertValidity); err != nil {
			return authentication{}, err
		}
	}
	return authentication{
		serverCredentials: reloader.ServerCredentials(),
		// TLS already buffers its input, so gRPC's read buffer would only waste 32 KiB per connection.
		serverOptions:   []grpc.ServerOption{grpc.ReadBufferSize(0)},
		peerDialOptions: []grpc.DialOption{grpc.WithTransportCredentials(reloader.ClientCredentials(identity.Coordinator))},
		signer:          signer,
	}, nil
}

// addAdvertisedHostsToCertificate lets a client that verifies host names follow a redirect to this coordinator. It
// affects only a self-issued certificate.
func (s *Server) addAdvertisedHostsToCertificate(addresses []string) error {
	if s.certReloader == nil {
		return nil
	}
	var hosts []string
	for _, address := range addresses {
		hosts = append(hosts, gossip.HostFromAddress(address))
	}
	return s.certReloader.AddHostNames(hosts...)
}
