package identity

import (
	"bytes"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/tests/must"
)

// mustRenewIfDue calls RenewIfDue against the server at an address.
func mustRenewIfDue(t *testing.T, o *CertStore, address, name string) {
	t.Helper()
	if err := tryRenewIfDue(t, o, address, name); err != nil {
		t.Fatal(err)
	}
}

func tryRenewIfDue(t *testing.T, o *CertStore, address, name string) error {
	t.Helper()
	return o.RenewIfDue(t.Context(), name, slog.New(slog.DiscardHandler), func() (CoordinatorConn, error) {
		return connect(t, address, mustOpenReloader(t, o.TLSFiles()).ClientCredentials(Coordinator)), nil
	})
}

// ageCertificate simulates the passing of time, by signing the certificate again with earlier dates.
func ageCertificate(t *testing.T, o *CertStore, caDir string, elapsed time.Duration) {
	t.Helper()
	ca := must.Get(openIssuer(CAFilesIn(caDir).Cert, CAFilesIn(caDir).Key))
	cert := must.Get(o.readCertificate())
	cert.NotBefore = cert.NotBefore.Add(-elapsed)
	cert.NotAfter = cert.NotAfter.Add(-elapsed)
	must.OK(t, ca.replaceCertificate(o.TLSFiles().Cert, cert, cert))
}

func TestCertStore_RenewsAfterOneDayOrTwoThirdsOfLifetime(t *testing.T) {
	const day = 24 * time.Hour
	dir := t.TempDir()
	must.OK(t, CreateCA(dir, 365*day))
	for lifetime, dueAfter := range map[time.Duration]time.Duration{
		time.Hour: 40 * time.Minute, day: 16 * time.Hour, 7 * day: day, 30 * day: day,
	} {
		address, _ := startSigner(t, dir, lifetime)
		o := newCertStoreWithToken(t, dir, "token-1", nil, Worker)
		mustRenewIfDue(t, o, address, "w1")
		firstKey := must.Get(o.readCertificate()).RawSubjectPublicKeyInfo
		hasNewKey := func() bool { return !bytes.Equal(must.Get(o.readCertificate()).RawSubjectPublicKeyInfo, firstKey) }

		ageCertificate(t, o, dir, dueAfter-10*time.Minute)
		mustRenewIfDue(t, o, address, "w1")
		if hasNewKey() {
			t.Errorf("a certificate for %v was renewed before %v", lifetime, dueAfter)
		}

		ageCertificate(t, o, dir, 10*time.Minute)
		mustRenewIfDue(t, o, address, "w1")
		if !hasNewKey() {
			t.Errorf("a certificate for %v was not renewed after %v", lifetime, dueAfter)
		}
		if mode := must.Get(os.Stat(o.TLSFiles().Key)).Mode(); mode != 0o600 {
			t.Errorf("the key has the mode %v, want 0600", mode)
		}
	}
}

// Commands that start together share one login, so one may read it while another renews it.
func TestCertStore_IsReadableDuringRenewal(t *testing.T) {
	dir := newCA(t)
	files := newCertStoreWithToken(t, dir, "anna", nil, Client).TLSFiles()
	versions := [2][]byte{mustReadFile(t, files.Cert), mustReadFile(t, newCertStoreWithToken(t, dir, "anna", nil, Client).TLSFiles().Cert)}

	var isDone atomic.Bool
	var renewals sync.WaitGroup
	defer renewals.Wait()
	defer isDone.Store(true)
	renewals.Go(func() {
		for i := 0; !isDone.Load(); i++ {
			must.Do(os.WriteFile(files.Cert+".new", versions[i%2], 0o600))
			must.Do(os.Rename(files.Cert+".new", files.Cert))
		}
	})
	for range 500 {
		_, err := files.Read()
		must.OK(t, err)
	}
}

// A certificate stays in use after its token has expired. A newer token replaces the certificate.
func TestCertStore_ExpiredTokenKeepsValidCertificate(t *testing.T) {
	dir := newCA(t)
	address, _ := startSigner(t, dir, 24*time.Hour)
	read := func(valid time.Duration) *Token {
		tok, err := ParseToken(newClientToken(t, dir, valid))
		if err != nil {
			t.Fatal(err)
		}
		return tok
	}
	expired, home := read(1), t.TempDir()
	_, err := OpenCertStore(home, expired)
	wantError(t, err, "the token anna expired at", "create another one")
	o, err := OpenCertStore(home, read(time.Hour))
	if err != nil {
		t.Fatal(err)
	}
	mustRenewIfDue(t, o, address, "")
	mine, err := o.readCertificate()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := OpenCertStore(home, expired); err != nil {
		t.Errorf("an expired token beside a valid certificate: %v", err)
	}
	if now, err := o.readCertificate(); err != nil || !now.Equal(mine) {
		t.Errorf("an expired token replaced the certificate: %v", err)
	}
	other, err := ParseToken(newClientToken(t, newCA(t), time.Hour))
	if err != nil {
		t.Fatal(err)
	}
	if o, err = OpenCertStore(home, other); err != nil {
		t.Fatal(err)
	}
	if now, err := o.readCertificate(); err != nil || !mtls.PeerFromCertificate(now).HasAnyRole(Newcomer) {
		t.Errorf("another cluster's token didn't replace the certificate: %v", err)
	}
	wantError(t, tryRenewIfDue(t, o, address, ""), "was signed by", "use certificates of one CA")
}

// If renewal fails, RenewIfDue returns an error for a process that has only a token, but not for a process whose
// certificate is still valid.
func TestCertStore_FailedRenewalIsIgnoredWhileCertificateIsValid(t *testing.T) {
	dir := newCA(t)
	short, _ := startSigner(t, dir, time.Hour)
	o := newCertStoreWithToken(t, dir, "anna", nil, Client)
	unreachable := func() (CoordinatorConn, error) { return nil, rpc.Errorf(api.Unavailable, "no coordinator answers") }
	wantError(t, o.RenewIfDue(t.Context(), "", slog.New(slog.DiscardHandler), unreachable), "no coordinator answers")
	mustRenewIfDue(t, o, short, "")
	ageCertificate(t, o, dir, 45*time.Minute)
	if err := o.RenewIfDue(t.Context(), "", slog.New(slog.DiscardHandler), unreachable); err != nil {
		t.Error(err)
	}
}
