package identity

import (
	"crypto/x509/pkix"
	"os"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// A token's ban covers the workers that joined with it, also after they have renewed.
// Another token can't be used to take a banned name.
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

// An operator who relies on a revocation list must learn that it has no effect.
func TestCoordinatorsRejectRevocationLists(t *testing.T) {
	dir := newCA(t)
	coordinator, client := issue(t, dir, "c", Coordinator), issue(t, dir, "anna", Client)
	if err := os.WriteFile(client.CA, append(read(t, client.CA), "-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n"...), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := Open(coordinator)
	wantError(t, err, "millrace ban")
	open(t, client)
}
