package identity

import (
	"log/slog"
	"os"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// refresh calls Refresh against the server at an address.
func refresh(t *testing.T, o *Own, address, name string) {
	t.Helper()
	if err := tryRefresh(t, o, address, name); err != nil {
		t.Fatal(err)
	}
}

func tryRefresh(t *testing.T, o *Own, address, name string) error {
	t.Helper()
	return o.Refresh(t.Context(), name, slog.New(slog.DiscardHandler), func() (Conn, error) {
		return connect(t, address, open(t, o.Files()).ClientCredentials(Coordinator)), nil
	})
}

// A token is exchanged for a certificate. The certificate is renewed with a new key, only
// after two thirds of its lifetime.
func TestRefreshRenewsWhenDue(t *testing.T) {
	dir := newCA(t)
	// This signer's certificates are due for renewal at once, because their lifetime includes an hour of
	// backdating.
	short, _ := startSigner(t, dir, time.Minute)
	long, _ := startSigner(t, dir, 24*time.Hour)
	o := ownWithToken(t, dir, "token-1", nil, Worker)
	serial := func() string {
		leaf, err := o.leaf()
		if err != nil {
			t.Fatal(err)
		}
		return leaf.SerialNumber.String() + " " + leaf.Subject.CommonName
	}
	seen := map[string]bool{serial(): true}
	for _, address := range []string{short, short, long} {
		refresh(t, o, address, "w1")
		if now := serial(); seen[now] {
			t.Errorf("the certificate %s was not renewed", now)
		} else {
			seen[now] = true
		}
	}
	refresh(t, o, long, "w1")
	if !seen[serial()] {
		t.Error("the certificate was renewed before it was due")
	}
	info, err := os.Stat(o.Files().Key)
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the key has the mode %v, %v; want 0600", info.Mode(), err)
	}
}

// A certificate stays in use after its token has expired. A newer token replaces the certificate.
func TestExpiredToken(t *testing.T) {
	dir := newCA(t)
	address, _ := startSigner(t, dir, 24*time.Hour)
	read := func(valid time.Duration) *Token {
		tok, err := ReadToken(token(t, dir, valid))
		if err != nil {
			t.Fatal(err)
		}
		return tok
	}
	expired, home := read(1), t.TempDir()
	_, err := OpenOwn(home, expired)
	wantError(t, err, "the token anna expired at", "create another one")
	o, err := OpenOwn(home, read(time.Hour))
	if err != nil {
		t.Fatal(err)
	}
	refresh(t, o, address, "")
	mine, err := o.leaf()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := OpenOwn(home, expired); err != nil {
		t.Errorf("an expired token beside a valid certificate: %v", err)
	}
	if now, err := o.leaf(); err != nil || !now.Equal(mine) {
		t.Errorf("an expired token replaced the certificate: %v", err)
	}
	other, err := ReadToken(token(t, newCA(t), time.Hour))
	if err != nil {
		t.Fatal(err)
	}
	if o, err = OpenOwn(home, other); err != nil {
		t.Fatal(err)
	}
	if now, err := o.leaf(); err != nil || !mtls.PeerOf(now).Has(Newcomer) {
		t.Errorf("another cluster's token didn't replace the certificate: %v", err)
	}
	wantError(t, tryRefresh(t, o, address, ""), "was signed by", "use certificates of one CA")
}

// If renewal fails, Refresh returns an error for a process that has only a token, but not for a process whose
// certificate is still valid.
func TestRenewalWithoutACoordinator(t *testing.T) {
	dir := newCA(t)
	short, _ := startSigner(t, dir, time.Minute)
	o := ownWithToken(t, dir, "anna", nil, Client)
	unreachable := func() (Conn, error) { return nil, rpc.Errorf(api.Unavailable, "no coordinator answers") }
	wantError(t, o.Refresh(t.Context(), "", slog.New(slog.DiscardHandler), unreachable), "no coordinator answers")
	refresh(t, o, short, "")
	if err := o.Refresh(t.Context(), "", slog.New(slog.DiscardHandler), unreachable); err != nil {
		t.Error(err)
	}
}
