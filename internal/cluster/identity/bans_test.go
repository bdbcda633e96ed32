package identity

import (
	"crypto/x509/pkix"
	"net"
	"os"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// Banning a token also bans the workers that joined with it, even after they have renewed their certificates. A
// banned name can't be obtained with another token.
func TestTokenBanCoversItsWorkers(t *testing.T) {
	dir := newCA(t)
	address, server := startSigner(t, dir, time.Hour)
	leaked, other := ownWithToken(t, dir, "leaked", nil, Worker), ownWithToken(t, dir, "other", nil, Worker)
	for range 2 {
		refresh(t, leaked, address, "w1")
	}
	server.Bans().Set([]string{"leaked", "w2"})
	wantError(t, call(t, address, open(t, leaked.Files()).ClientCredentials(Coordinator)), "tls: bad certificate")
	conn := connect(t, address, open(t, other.Files()).ClientCredentials(Coordinator))
	_, err := pb.NewIdentityServiceClient(conn).RenewCertificate(t.Context(), &pb.RenewCertificateRequest{SigningRequest: csr(t, freshKey(t), pkix.Name{CommonName: "w2"})})
	wantError(t, err, "w2 is banned")
	refresh(t, other, address, "w3")
}

// afterHandshake calls a function with each connection that has passed the handshake.
type afterHandshake struct {
	credentials.TransportCredentials
	do func(net.Conn)
}

func (a afterHandshake) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, info, err := a.TransportCredentials.ServerHandshake(c)
	if err == nil {
		a.do(c)
	}
	return c, info, err
}

// A ban closes a connection without giving a reason. The client must reconnect to learn the reason.
func TestClientLearnsOfABanThatClosesItsFirstConnection(t *testing.T) {
	for _, moment := range []string{"after the handshake", "during the call"} {
		t.Run(moment, func(t *testing.T) {
			dir := newCA(t)
			r := open(t, issue(t, dir, "c", Coordinator))
			creds := afterHandshake{r.ServerCredentials(), func(c net.Conn) {
				if moment == "after the handshake" {
					r.Bans().Set([]string{"anna"})
					// Set closes the connection too, but in the background. Close it here, so that it is closed
					// before gRPC starts to use it.
					c.Close()
				}
			}}
			server := grpc.NewServer(grpc.Creds(creds), grpc.UnknownServiceHandler(func(_ any, call grpc.ServerStream) error {
				r.Bans().Set([]string{"anna"})
				<-call.Context().Done()
				return nil
			}))
			l, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			go server.Serve(l) //nolint:errcheck // it ends with the test
			defer server.Stop()
			anna := open(t, issue(t, dir, "anna", Client))
			client, err := api.Dial(l.Addr().String(), api.WithTLS(api.TLSFiles(anna.files)))
			if err != nil {
				t.Fatal(err)
			}
			defer client.Close()
			_, err = client.List(t.Context(), 0)
			wantError(t, err, "banned")
		})
	}
}

// An operator who relies on a revocation list must learn that it has no effect.
func TestCoordinatorsRejectRevocationLists(t *testing.T) {
	dir := newCA(t)
	coordinator, client := issue(t, dir, "c", Coordinator), issue(t, dir, "anna", Client)
	if err := os.WriteFile(client.CA, append(read(t, client.CA), "-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n"...), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := Open(coordinator)
	wantError(t, err, "millrace admin ban")
	open(t, client)
}
