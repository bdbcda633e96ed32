package identity

import (
	"log/slog"
	"os"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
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
func TestAnOwnCertificateRenewsItself(t *testing.T) {
	dir := authority(t)
	short, _ := signing(t, dir, time.Minute) // due at once, because it is backdated by an hour
	long, _ := signing(t, dir, 24*time.Hour)
	o := holder(t, dir, "token-1", nil, Worker)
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
			t.Errorf("it is still %s", now)
		} else {
			seen[now] = true
		}
	}
	refresh(t, o, long, "w1")
	if !seen[serial()] {
		t.Error("it is renewed though it has time")
	}
	info, err := os.Stat(o.Files().Key)
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the key has mode %v, %v", info.Mode(), err)
	}
}

// A certificate outlives its token, and a newer token replaces it.
func TestExpiredToken(t *testing.T) {
	dir := authority(t)
	address, _ := signing(t, dir, 24*time.Hour)
	read := func(valid time.Duration) *Token {
		tok, err := ReadToken(token(t, dir, valid))
		if err != nil {
			t.Fatal(err)
		}
		return tok
	}
	over, home := read(1), t.TempDir()
	_, err := OpenOwn(home, over)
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
	if _, err := OpenOwn(home, over); err != nil {
		t.Errorf("with a certificate: %v", err)
	}
	if now, err := o.leaf(); err != nil || !now.Equal(mine) {
		t.Errorf("an old token takes its place: %v", err)
	}
	other, err := ReadToken(token(t, authority(t), time.Hour))
	if err != nil {
		t.Fatal(err)
	}
	if o, err = OpenOwn(home, other); err != nil {
		t.Fatal(err)
	}
	if now, err := o.leaf(); err != nil || !peerOf(now).Has(Newcomer) {
		t.Errorf("another fleet's token does not: %v", err)
	}
	wantError(t, tryRefresh(t, o, address, ""), "was signed by", "use certificates of one CA")
}

// A failed renewal is an error for a token, but not for a valid certificate.
func TestRenewalWithoutACoordinator(t *testing.T) {
	dir := authority(t)
	short, _ := signing(t, dir, time.Minute)
	o := holder(t, dir, "anna", nil, Client)
	nobody := func() (Conn, error) { return nil, api.Errorf(api.Unavailable, "nobody is there") }
	wantError(t, o.Refresh(t.Context(), "", slog.New(slog.DiscardHandler), nobody), "nobody is there")
	refresh(t, o, short, "")
	if err := o.Refresh(t.Context(), "", slog.New(slog.DiscardHandler), nobody); err != nil {
		t.Error(err)
	}
}
