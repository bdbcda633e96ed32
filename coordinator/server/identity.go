package server

import (
	"context"
	"net"
	"os"
	"slices"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/rpc"
)

const (
	// maxCoordinatorAddresses limits how many coordinators a token or a login lists.
	maxCoordinatorAddresses = 8
	// certRenewalCheckInterval is how often a coordinator checks whether to renew its own certificate.
	certRenewalCheckInterval = 10 * time.Minute
)

// errNoCAKey is returned by a coordinator that lacks the CA's key. Its code is Unavailable, because another
// coordinator may have the key.
var errNoCAKey = rpc.Errorf(api.Unavailable,
	"this coordinator signs no certificates: start it with the authority's key (--pki or --tls-ca-key)")

// identityService signs certificates and tokens with the CA's key.
type identityService struct {
	pb.UnimplementedIdentityServiceServer
	server *Server
	signer *identity.Signer // nil if this coordinator lacks the CA's key
}

// RenewCertificate signs a new certificate with the same permissions as the caller's certificate.
func (s *identityService) RenewCertificate(ctx context.Context, r *pb.RenewCertificateRequest) (*pb.RenewCertificateResponse, error) {
	if s.signer == nil {
		return nil, errNoCAKey
	}
	if err := s.server.coordinator.CheckLeaderAndBans(ctx); err != nil {
		return nil, err
	}

	cert, caller, err := s.signer.Renew(ctx, r.GetSigningRequest())
	if err != nil {
		return nil, api.AsError(err)
	}

	response := &pb.RenewCertificateResponse{Certificate: cert, Coordinators: s.server.liveCoordinatorAddresses().Servers}
	response.Authorities, err = s.signer.TrustedCAs()
	if err != nil {
		return nil, api.AsError(err)
	}
	if caller.HasAnyRole(identity.Worker) {
		response.GossipKeys, err = s.readGossipKeys()
		if err != nil {
			return nil, api.AsError(err)
		}
	}
	return response, nil
}

// CreateToken signs a token that includes the coordinators' addresses.
func (s *identityService) CreateToken(ctx context.Context, r *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	if s.signer == nil {
		return nil, errNoCAKey
	}
	if err := s.server.coordinator.CheckLeaderAndBans(ctx); err != nil {
		return nil, err
	}
	if err := s.server.certReloader.Bans().Check(identity.Peer{Name: r.GetName()}); err != nil {
		return nil, err
	}

	keys, err := s.readGossipKeys()
	if err != nil {
		return nil, api.AsError(err)
	}
	spec := identity.TokenSpec{
		Name:       r.GetName(),
		Groups:     r.GetGroups(),
		Validity:   r.GetValid().AsDuration(),
		GossipKeys: keys,
		Addresses:  s.server.liveCoordinatorAddresses(),
	}
	for _, role := range r.GetRoles() {
		spec.Roles = append(spec.Roles, identity.Role(role))
	}

	token, err := s.signer.NewToken(spec)
	if err != nil {
		return nil, rpc.Errorf(api.Invalid, "%v", err)
	}
	return &pb.CreateTokenResponse{Token: token}, nil
}

// readGossipKeys returns the content of the gossip key file, or the derived key. It returns nil if gossip has no key.
func (s *identityService) readGossipKeys() ([]byte, error) {
	if s.server.config.GossipKeyFile == "" {
		return s.server.derivedGossipKey, nil
	}
	return os.ReadFile(s.server.config.GossipKeyFile)
}

// liveCoordinatorAddresses returns the addresses of the live coordinators, this one first. It omits the leaders of
// other stores, because a worker accepts any coordinator that its token names.
//
// This coordinator's host name comes last, so that workers and logins still find the cluster after its IP addresses
// have changed. An operator who sets --advertise has chosen the address to use, so the name is then left out.
func (s *Server) liveCoordinatorAddresses() identity.CoordinatorAddresses {
	all := identity.CoordinatorAddresses{Servers: []string{s.advertisedAddr}, Gossip: []string{s.GossipAddr()}}
	for _, m := range s.gossip.Members() {
		isLiveCoordinator := m.Role == gossip.Coordinator && m.State == gossip.Alive
		if !isLiveCoordinator || len(m.GRPCAddresses) == 0 {
			continue
		}
		leadsOtherStore := m.LeaderTerm > 0 && m.LeaderLogName != s.announcedLogName.Load()
		if leadsOtherStore {
			continue
		}
		if !slices.Contains(all.Servers, m.GRPCAddresses[0]) && len(all.Servers) < maxCoordinatorAddresses {
			all.Servers = append(all.Servers, m.GRPCAddresses[0])
			all.Gossip = append(all.Gossip, m.GossipAddress)
		}
	}

	if hostName, err := os.Hostname(); err == nil && hostName != "" && s.config.AdvertiseAddr == "" {
		all.Servers = append(all.Servers, replaceHost(s.advertisedAddr, hostName))
		all.Gossip = append(all.Gossip, replaceHost(s.GossipAddr(), hostName))
	}
	return all
}

// replaceHost replaces the host in a valid HOST:PORT.
func replaceHost(address, host string) string {
	_, port, _ := net.SplitHostPort(address)
	return net.JoinHostPort(host, port)
}

// renewOwnCertificateIfDue renews the coordinator's own certificate if renewal is due and this coordinator has the CA's
// key. A self-issued certificate is left to the CertReloader.
func (s *Server) renewOwnCertificateIfDue() {
	if s.config.CAKeyFile == "" || s.config.TLS.IsSelfIssued() {
		return
	}
	if err := identity.RenewWithCAKeyIfDue(s.config.TLS, s.config.CAKeyFile); err != nil {
		s.config.Logger.Warn("the coordinator can't renew its certificate: replace the file before it expires",
			"file", s.config.TLS.Cert, "error", err)
	}
}

// runCertificateRenewal calls renewOwnCertificateIfDue regularly until the context ends.
func (s *Server) runCertificateRenewal(ctx context.Context) error {
	tick := time.Tick(certRenewalCheckInterval)
	for {
		select {
		case <-tick:
			s.renewOwnCertificateIfDue()
		case <-ctx.Done():
			return nil
		}
	}
}
