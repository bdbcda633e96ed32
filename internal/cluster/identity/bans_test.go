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
func TestBans_TokenBanAppliesToItsWorkers(t *testing.T) {
	dir := newCA(t)
	address, server := startSigner(t, dir, time.Hour)
	leaked, other := newCertStoreWithToken(t, dir, "leaked", nil, Worker), newCertStoreWithToken(t, dir, "other", nil, Worker)
	for range 2 {
		mustRenewIfDue(t, leaked, address, "w1")
	}
	server.Bans().SetBannedNames([]string{"leaked", "w2"})
	wantError(t, callHealthCheck(t, address, mustOpenReloader(t, leaked.TLSFiles()).ClientCredentials(Coordinator)), "tls: bad certificate")
	conn := connect(t, address, mustOpenReloader(t, other.TLSFiles()).ClientCredentials(Coordinator))
	_, err := pb.NewIdentityServiceClient(conn).RenewCertificate(t.Context(), &pb.RenewCertificateRequest{SigningRequest: newSigningRequest(t, generateKey(t), pkix.Name{CommonName: "w2"})})
	wantError(t, err, "w2 is banned")
	mustRenewIfDue(t, other, address, "w3")
}

// handshakeHook calls a function with each connection that has passed the handshake.
type handshakeHook struct {
	credentials.TransportCredentials
	onHandshake func(net.Conn)
}

func (h handshakeHook) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, info, err := h.TransportCredentials.ServerHandshake(c)
	if err == nil {
		h.onHandshake(c)
	}
	return c, info, err
}

// A ban closes a connection without giving a reason. The client must reconnect to learn the reason.
func TestBans_ClientGetsReasonAfterConnectionCloses(t *testing.T) {
	for _, moment := range []string{"after the handshake", "during the call"} {
		t.Run(moment, func(t *testing.T) {
			dir := newCA(t)
			r := mustOpenReloader(t, mustIssue(t, dir, "c", Coordinator))
			creds := handshakeHook{r.ServerCredentials(), func(c net.Conn) {
				if moment == "after the handshake" {
					r.Bans().SetBannedNames([]string{"anna"})
					// SetBannedNames closes the connection too, but in the background. Close it here, so that it is
					// closed before gRPC starts to use it.
					c.Close()
				}
			}}
			server := grpc.NewServer(grpc.Creds(creds), grpc.UnknownServiceHandler(func(_ any, call grpc.ServerStream) error {
				r.Bans().SetBannedNames([]string{"anna"})
				<-call.Context().Done()
				return nil
			}))
			l, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			go server.Serve(l) //nolint:errcheck // it ends with the test
			defer server.Stop()
			anna := mustOpenReloader(t, mustIssue(t, dir, "anna", Client))
			client, err := api.Dial(l.Addr().String(), api.WithTLS(api.TLSFiles{Cert: anna.files.Cert, Key: anna.files.Key, CA: anna.files.CA}))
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
func TestCertReloader_CoordinatorRejectsRevocationList(t *testing.T) {
	dir := newCA(t)
	coordinator, client := mustIssue(t, dir, "c", Coordinator), mustIssue(t, dir, "anna", Client)
	if err := os.WriteFile(client.CA, append(mustReadFile(t, client.CA), "-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n"...), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := OpenCertReloader(coordinator)
	wantError(t, err, "millrace admin ban")
	mustOpenReloader(t, client)
}
