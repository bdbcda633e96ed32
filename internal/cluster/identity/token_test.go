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

func token(t testing.TB, dir string, valid time.Duration) string {
	t.Helper()
	text, err := NewToken(AuthorityIn(dir), TokenSpec{Name: "anna", Roles: []Role{Client}, Groups: []string{"data"}, GossipKeys: []byte("only for workers\n"), Valid: valid})
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func TestReadTokenRejectsMalformedText(t *testing.T) {
	dir := newCA(t)
	text := token(t, dir, time.Hour)
	if got, err := ReadToken(" " + text + "\n"); err != nil || got.Name() != "anna" || len(got.gossipKeys) != 0 {
		t.Errorf("got %+v, %v; want anna's token without gossip keys", got, err)
	}
	for n := range len(text) {
		if _, err := ReadToken(text[:n]); err == nil {
			t.Errorf("ReadToken accepted the first %d of %d bytes", n, len(text))
		}
	}
	got, err := ReadToken(text)
	if err != nil || got.For(Operator, Client) != nil {
		t.Errorf("got %v, %v; want a token for a client", got, err)
	}
	wantError(t, got.For(Worker), "the token anna is for a client", "a worker token is needed")
	_, err = ReadToken(text[:len(text)-9])
	wantError(t, err, "broken", "was all of it copied")
	_, err = ReadToken("password")
	wantError(t, err, "begin with mr1-")
	_, err = ReadToken(text + strings.Repeat("A", maxTokenBytes))
	wantError(t, err, "the limit is")
}

// A token can't be assembled from parts of other tokens.
func TestForgedTokensAreRejected(t *testing.T) {
	ours, theirs := decodeToken(t, token(t, newCA(t), time.Hour)), decodeToken(t, token(t, newCA(t), time.Hour))
	for want, w := range map[string]encodedToken{
		"does not match":  {theirs.Seed, ours.Certificate, ours.Authorities, nil, Addresses{}},
		"none of its CAs": {ours.Seed, ours.Certificate, theirs.Authorities, nil, Addresses{}},
		"wrong size":      {ours.Seed[1:], ours.Certificate, ours.Authorities, nil, Addresses{}},
	} {
		_, err := ReadToken(encodeToken(t, w))
		wantError(t, err, want)
	}
	tampered := bytes.Replace(ours.Certificate, []byte("client"), []byte("worker"), 1)
	if bytes.Equal(tampered, ours.Certificate) {
		t.Fatal("the certificate does not name its role")
	}
	_, err := ReadToken(encodeToken(t, encodedToken{ours.Seed, tampered, ours.Authorities, nil, Addresses{}}))
	wantError(t, err, "none of its CAs signed it")
}

func decodeToken(t *testing.T, text string) (w encodedToken) {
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

func encodeToken(t *testing.T, w encodedToken) string {
	t.Helper()
	der, err := asn1.Marshal(w)
	if err != nil {
		t.Fatal(err)
	}
	return TokenPrefix + base64.RawURLEncoding.EncodeToString(der)
}

func TestNewTokenRejectsInvalidSpecs(t *testing.T) {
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
		_, err := NewToken(AuthorityIn(dir), TokenSpec{Name: "x", Roles: []Role{c.role}, Groups: []string{c.group}, GossipKeys: make([]byte, c.keys), Valid: time.Hour})
		wantError(t, err, want)
	}
}

func FuzzReadToken(f *testing.F) {
	dir := filepath.Join(f.TempDir(), "ca")
	if err := MakeCA(dir, year); err != nil {
		f.Fatal(err)
	}
	der, err := base64.RawURLEncoding.DecodeString(strings.TrimPrefix(token(f, dir, time.Hour), TokenPrefix))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(der)
	f.Fuzz(func(t *testing.T, der []byte) {
		read, err := ReadToken(TokenPrefix + base64.RawURLEncoding.EncodeToString(der))
		if err == nil && (!read.signed(read.cert.Leaf) || len(read.authorities()) == 0) {
			t.Errorf("ReadToken accepted the token %s, which none of its CAs signed", read.Name())
		}
	})
}
