package cli

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/net/http/httpproxy"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// The Python package calls deployed functions over a gRPC connection of its own. The hidden command in this file tells
// it where to connect and with which credentials, so that the package repeats no rule about settings and logins. The
// command also tries the connection, because gRPC's other libraries can't tell a refused certificate from an outage,
// and can't check who owns a server on this machine.

// Like any other command, this one renews a login that is due. The package runs it again after a quarter of the
// certificate's remaining lifetime, within these bounds, so several runs fall between the due date and the expiry.
const minEndpointRefresh, maxEndpointRefresh = time.Second, time.Hour

// endpoint is the output of `millrace endpoint`. python/src/millrace/_endpoint.py reads it.
type endpoint struct {
	// Servers are the coordinators' addresses, beginning with one that has just answered.
	Servers []string `json:"servers"`
	// Proxy is the URL of the HTTP proxy that the environment selects for that address, or empty.
	Proxy string `json:"proxy"`
	User  string `json:"user"`

	// The remaining fields are empty without TLS. CA, Key and Cert are in PEM.
	CA   string `json:"ca"`
	Key  string `json:"key"`
	Cert string `json:"cert"`
	// DigestsByFile has the SHA-256 of each file that the credentials come from, for detecting a rotation.
	DigestsByFile  map[string]string `json:"digests_by_file"`
	RefreshSeconds float64           `json:"refresh_seconds"`
}

func (a *app) endpointCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "endpoint", Short: "Print the addresses and the credentials for the Python package's calls",
		Hidden: true, Args: cobra.NoArgs,
	}
	var user string
	settings.Flags{FlagSet: cmd.Flags()}.AddString(&user, "user", "name", "your user name", "the caller, on a cluster without TLS")

	return a.asClusterCommand(cmd, func(ctx context.Context, conn *connection, _ []string) error {
		e := endpoint{Servers: strings.Split(conn.server, ","), User: cmp.Or(user, osUserName()), DigestsByFile: map[string]string{}}
		if conn.tls.IsSet() {
			if err := e.readCredentials(conn.tls); err != nil {
				return usageErrorf("%w", err)
			}
		}

		first, err := conn.findAnsweringServer(ctx, e.Servers)
		if err != nil {
			_ = a.printJSON(map[string]string{"error_code": api.CodeOf(err).String()}) // the error below matters more
			return conn.wrapRPCError(ctx, api.AsError(err))
		}
		e.Servers = slices.Concat(e.Servers[first:], e.Servers[:first])
		if proxy, _ := httpproxy.FromEnvironment().ProxyFunc()(&url.URL{Scheme: "https", Host: e.Servers[0]}); proxy != nil {
			e.Proxy = proxy.String()
		}
		return a.printJSON(e)
	})
}

// readCredentials fills in the fields for TLS. It hashes the files first, so that a concurrent rotation leaves a stale
// digest rather than a stale certificate.
func (e *endpoint) readCredentials(files identity.Files) error {
	for _, file := range []string{files.Cert, files.Key, files.CA} {
		path, err := filepath.Abs(file)
		if err != nil {
			return err
		}
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		e.DigestsByFile[path] = fmt.Sprintf("%x", sha256.Sum256(content))
		if file == files.CA {
			e.CA = string(content)
		}
	}

	reloader, err := identity.OpenCertReloader(files) // it also issues a certificate if the folder has only a CA
	if err != nil {
		return err
	}
	own, err := reloader.ClientTLSConfig().GetClientCertificate(nil)
	if err != nil {
		return err
	}
	key, err := x509.MarshalPKCS8PrivateKey(own.PrivateKey)
	if err != nil {
		return err
	}

	e.Key = string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}))
	for _, der := range own.Certificate {
		e.Cert += string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	}
	e.RefreshSeconds = min(max(time.Until(own.Leaf.NotAfter)/4, minEndpointRefresh), maxEndpointRefresh).Seconds()
	return nil
}

// findAnsweringServer returns the index of the first server to answer. If none does, it prefers a refusal to an outage
// as the error.
func (conn *connection) findAnsweringServer(ctx context.Context, servers []string) (int, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type probe struct {
		index int
		err   error
	}
	probes := make(chan probe, len(servers))
	for i, server := range servers {
		go func() { probes <- probe{i, conn.probeServer(ctx, server)} }()
	}

	var failure error
	for range servers {
		p := <-probes
		if p.err == nil {
			return p.index, nil
		}
		if failure == nil || api.CodeOf(p.err) != api.Unavailable || isOtherUsersServer(p.err) {
			failure = p.err
		}
	}
	return 0, failure
}

// probeTimeout limits the repeats for a server that completes the TLS handshake, and then drops the connection.
const probeTimeout = 10 * time.Second

// probeServer checks that a leader or a standby answers at an address, and that grpcio can verify its certificate.
func (conn *connection) probeServer(ctx context.Context, server string) error {
	client, err := dialCoordinators(server, conn.tls, conn.dialOptions...)
	if err != nil {
		return err
	}
	defer client.Close()

	var answered peer.Peer
	ctx = api.WithRetryTimeout(ctx, probeTimeout)
	_, err = healthpb.NewHealthClient(client.Conn()).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Peer(&answered))
	if err != nil {
		return err
	}
	if info, usesTLS := answered.AuthInfo.(credentials.TLSInfo); usesTLS && !namesCoordinator(info.State.PeerCertificates[0]) {
		return &api.Error{Code: api.Invalid, Message: "the certificate of the coordinator at " + server + " lacks the DNS name " +
			"coordinator, which calls from Python verify instead of its role: add that name to the certificate"}
	}
	return nil
}

// namesCoordinator reports whether grpcio accepts a certificate for the name "coordinator". Unlike Go, grpcio falls back
// on the common name.
func namesCoordinator(cert *x509.Certificate) bool {
	const name = string(identity.Coordinator)
	hasAltNames := len(cert.DNSNames)+len(cert.IPAddresses) > 0
	return cert.VerifyHostname(name) == nil || (!hasAltNames && cert.Subject.CommonName == name)
}
