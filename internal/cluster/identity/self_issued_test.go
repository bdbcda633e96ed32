package identity

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"log/slog"
	"math/big"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

const oneDay = 24 * time.Hour

func newP256Key() *ecdsa.PrivateKey { return must.Get(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) }

// replaceCA replaces the files of a CA, and returns its certificate. The certificate becomes valid after the delay.
func replaceCA(t *testing.T, ca CAFiles, name string, key crypto.Signer, delay, validity time.Duration) *x509.Certificate {
	t.Helper()
	cert := must.Get(newCertTemplate(name, validity))
	cert.NotBefore = time.Now().Add(delay)
	cert.IsCA = true
	cert.BasicConstraintsValid = true
	der := must.Get(x509.CreateCertificate(rand.Reader, cert, cert, key.Public(), key))
	replacePEM(t, ca.Cert, "CERTIFICATE", der)
	replacePEM(t, ca.Key, "PRIVATE KEY", must.Get(x509.MarshalPKCS8PrivateKey(key)))
	return must.Get(x509.ParseCertificate(der))
}

func replacePEM(t *testing.T, path, blockType string, der []byte) {
	t.Helper()
	must.OK(t, os.WriteFile(path+".new", pem.EncodeToMemory(&pem.Block{Type: blockType, Bytes: der}), 0o440))
	must.OK(t, os.Rename(path+".new", path))
}

func openSelfIssued(t *testing.T, ca CAFiles, role Role) *CertReloader {
	t.Helper()
	r, err := OpenCertReloader(SelfIssuedFiles(ca, role))
	must.OK(t, err)
	r.log = slog.New(slog.DiscardHandler)
	return r
}

func TestSelfIssued_AcceptsEachKeyTypeInEachEncoding(t *testing.T) {
	ec := newP256Key()
	rsaKey := must.Get(rsa.GenerateKey(rand.Reader, 2048))
	swapped := &rsa.PrivateKey{PublicKey: rsaKey.PublicKey, D: rsaKey.D, Primes: []*big.Int{rsaKey.Primes[1], rsaKey.Primes[0]}}
	ed := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))

	for _, c := range []struct {
		key       crypto.Signer
		blockType string
		der       []byte
	}{
		{ec, "EC PRIVATE KEY", must.Get(x509.MarshalECPrivateKey(ec))},
		{rsaKey, "RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(swapped)},
		{ed, "PRIVATE KEY", must.Get(x509.MarshalPKCS8PrivateKey(ed))},
	} {
		ca := CAFilesIn(t.TempDir())
		replaceCA(t, ca, "ca", c.key, 0, oneDay)
		before := must.Get(DeriveKey(ca, GossipKey))
		replaceCA(t, ca, "ca", c.key, 0, 2*oneDay)
		replacePEM(t, ca.Key, c.blockType, c.der)

		must.OK(t, openSelfIssued(t, ca, Operator).RequireOwnRole(Operator))
		if !bytes.Equal(before, must.Get(DeriveKey(ca, GossipKey))) || bytes.Equal(before, must.Get(DeriveKey(ca, LeaseKey))) {
			t.Errorf("%T: a derived key must depend on its purpose, but not on the encoding or the certificate", c.key)
		}
	}
}

// Coordinators of different versions must derive the same keys. The expected values were computed independently.
func TestDeriveKey_IsStable(t *testing.T) {
	ca := CAFilesIn(t.TempDir())
	replaceCA(t, ca, "ca", must.Get(ecdsa.ParseRawPrivateKey(elliptic.P256(), bytes.Repeat([]byte{1}, 32))), 0, oneDay)
	for purpose, want := range map[KeyPurpose]string{
		GossipKey: "W6MRtotXWjuAr8WJJopxWjWYQ8dg6bshalZq+HwANxI=\n",
		LeaseKey:  "oE7k7IGk/IdBVuVvjiXtt4cbxGoOw9Fi9X+bIlVKlNw=\n",
	} {
		if got := must.Get(DeriveKey(ca, purpose)); string(got) != want {
			t.Errorf("%s: got %q, want %q", purpose, got, want)
		}
	}
}

func TestSelfIssued_RenewsUntilCAExpires(t *testing.T) {
	ca := CAFilesIn(t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		caCert := replaceCA(t, ca, "ca", newP256Key(), 0, 1000*oneDay)
		r := openSelfIssued(t, ca, Operator)
		for range 99 {
			time.Sleep(10 * oneDay)
			if end := r.ExpiresAt(); end.Before(time.Now()) || end.After(caCert.NotAfter) {
				t.Fatalf("at %v, the certificate expires at %v", time.Now(), end)
			}
		}
		if before := r.loadLatestKeys(); r.loadLatestKeys() != before {
			t.Error("a certificate that ends with its CA is issued again for each connection")
		}

		time.Sleep(11 * oneDay)
		if _, err := OpenCertReloader(SelfIssuedFiles(ca, Operator)); err == nil || !strings.Contains(err.Error(), "ca.crt expired") {
			t.Errorf("got %v, want an error about the expired CA", err)
		}
	})
}

func TestSelfIssued_FollowsOnlyRenewalOfSameCA(t *testing.T) {
	ca := CAFilesIn(t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		key := newP256Key()
		first := replaceCA(t, ca, "ca", key, 0, oneDay)
		oldClient := openSelfIssued(t, ca, Operator).loadLatestKeys()
		r := openSelfIssued(t, ca, Coordinator)
		var log strings.Builder
		r.log = slog.New(slog.NewTextHandler(&log, nil))
		signer := must.Get(r.NewSigner(ca.Key, time.Hour))

		wantCA := func(want *x509.Certificate, wantLogged string) {
			t.Helper()
			token := must.Get(ParseToken(must.Get(signer.NewToken(TokenSpec{Name: "anna", Roles: []Role{Client}, Validity: time.Hour}))))
			isInLogins := bytes.Equal(must.Get(signer.TrustedCAs()), encodeCertificates([]*x509.Certificate{want}))
			if !token.caCerts[0].Equal(want) || !isInLogins || !r.ExpiresAt().Equal(want.NotAfter) {
				t.Error("the token, the login or the coordinator's certificate belongs to the wrong CA certificate")
			}
			must.OK(t, r.verifyClient([]*x509.Certificate{oldClient.Cert.Leaf}))
			_, err := oldClient.VerifyPeer([]*x509.Certificate{r.loadLatestKeys().Cert.Leaf}, x509.ExtKeyUsageServerAuth)
			must.OK(t, err)
			if !strings.Contains(log.String(), wantLogged) {
				t.Errorf("the log lacks %q: %s", wantLogged, &log)
			}
			log.Reset()
		}

		replaceCA(t, ca, "ca", newP256Key(), 0, 2*oneDay)
		wantCA(first, "contains a different key")
		replaceCA(t, ca, "other", key, 0, 2*oneDay)
		wantCA(first, "has a different subject")

		renewed := replaceCA(t, ca, "ca", key, time.Second, 2*oneDay)
		wantCA(first, "is not valid before")
		time.Sleep(2 * caRetryInterval)
		wantCA(renewed, "certificate renewed")
	})
}
