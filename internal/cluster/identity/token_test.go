package identity

import (
	"bytes"
	"encoding/asn1"
	"encoding/base64"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func newClientToken(t testing.TB, dir string, valid time.Duration) string {
	t.Helper()
	text, err := NewToken(CAFilesIn(dir), TokenSpec{Name: "anna", Roles: []Role{Client}, Groups: []string{"data"}, GossipKeys: []byte("only for workers\n"), Validity: valid})
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func TestToken_RejectsMalformedText(t *testing.T) {
	dir := newCA(t)
	text := newClientToken(t, dir, time.Hour)
	if got, err := ParseToken(" " + text + "\n"); err != nil || got.Name() != "anna" || len(got.gossipKeys) != 0 {
		t.Errorf("got %+v, %v; want anna's token without gossip keys", got, err)
	}
	for n := range len(text) {
		if _, err := ParseToken(text[:n]); err == nil {
			t.Errorf("ParseToken accepted the first %d of %d bytes", n, len(text))
		}
	}
	got, err := ParseToken(text)
	if err != nil || got.RequireGrantsRole(Operator, Client) != nil {
		t.Errorf("got %v, %v; want a token for a client", got, err)
	}
	wantError(t, got.RequireGrantsRole(Worker), "the token anna is for a client", "a worker token is needed")
	_, err = ParseToken(text[:len(text)-9])
	wantError(t, err, "broken", "was all of it copied")
	_, err = ParseToken("password")
	wantError(t, err, "begin with mr1-")
	_, err = ParseToken(text + strings.Repeat("A", maxTokenBytes))
	wantError(t, err, "the limit is")
}

// A token can't be assembled from parts of other tokens.
func TestToken_RejectsForgery(t *testing.T) {
	ours, theirs := unmarshalToken(t, newClientToken(t, newCA(t), time.Hour)), unmarshalToken(t, newClientToken(t, newCA(t), time.Hour))
	for want, w := range map[string]encodedToken{
		"does not match":  {theirs.PrivateKeySeed, ours.Certificate, ours.CACertificates, nil, CoordinatorAddresses{}},
		"none of its CAs": {ours.PrivateKeySeed, ours.Certificate, theirs.CACertificates, nil, CoordinatorAddresses{}},
		"wrong size":      {ours.PrivateKeySeed[1:], ours.Certificate, ours.CACertificates, nil, CoordinatorAddresses{}},
	} {
		_, err := ParseToken(marshalToken(t, w))
		wantError(t, err, want)
	}
	tampered := bytes.Replace(ours.Certificate, []byte("client"), []byte("worker"), 1)
	if bytes.Equal(tampered, ours.Certificate) {
		t.Fatal("the certificate does not name its role")
	}
	_, err := ParseToken(marshalToken(t, encodedToken{ours.PrivateKeySeed, tampered, ours.CACertificates, nil, CoordinatorAddresses{}}))
	wantError(t, err, "none of its CAs signed it")
}

func unmarshalToken(t *testing.T, text string) (w encodedToken) {
	t.Helper()
	der, err := base64.RawURLEncoding.DecodeString(strings.TrimPrefix(text, TokenPrefix))
	if err == nil {
		_, err = asn1.Unmarshal(der, &w)
	}
	if err != nil {
		t.Fatal(err)
	}
	return w
}

func marshalToken(t *testing.T, w encodedToken) string {
	t.Helper()
	der, err := asn1.Marshal(w)
	if err != nil {
		t.Fatal(err)
	}
	return TokenPrefix + base64.RawURLEncoding.EncodeToString(der)
}

func TestToken_RejectsInvalidSpec(t *testing.T) {
	dir := newCA(t)
	for want, c := range map[string]struct {
		role  Role
		group string
		keys  int
	}{
		"can't use tokens":    {Coordinator, "g", 0},
		`the role "newcomer"`: {Newcomer, "g", 0},
		"the group":           {Client, "", 0},
		"but the limit is":    {Worker, "g", maxTokenBytes},
	} {
		_, err := NewToken(CAFilesIn(dir), TokenSpec{Name: "x", Roles: []Role{c.role}, Groups: []string{c.group}, GossipKeys: make([]byte, c.keys), Validity: time.Hour})
		wantError(t, err, want)
	}
}

func FuzzReadToken(f *testing.F) {
	dir := filepath.Join(f.TempDir(), "ca")
	if err := CreateCA(dir, year); err != nil {
		f.Fatal(err)
	}
	der, err := base64.RawURLEncoding.DecodeString(strings.TrimPrefix(newClientToken(f, dir, time.Hour), TokenPrefix))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(der)
	f.Fuzz(func(t *testing.T, der []byte) {
		read, err := ParseToken(TokenPrefix + base64.RawURLEncoding.EncodeToString(der))
		if err == nil && (!read.trustsIssuerOf(read.cert.Leaf) || len(encodeCertificates(read.caCerts)) == 0) {
			t.Errorf("ParseToken accepted the token %s, which none of its CAs signed", read.Name())
		}
	})
}
