package identity

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestIssueCertificate_KeysArePrivateAndNeverOverwritten(t *testing.T) {
	dir := newCA(t)
	f := mustIssue(t, dir, "w 1", Worker, Client)
	for path, mode := range map[string]os.FileMode{f.Key: 0o600, filepath.Join(dir, caKeyFileName): 0o600, f.Cert: 0o644, f.CA: 0o644} {
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		if got := info.Mode().Perm(); got&^mode != 0 {
			t.Errorf("%s has the mode %v, want at most %v", path, got, mode)
		}
	}
	if r := mustOpenReloader(t, f); r.CommonName() != "w 1" {
		t.Errorf("got the name %q, want \"w 1\"", r.CommonName())
	}
	wantError(t, CreateCA(dir, year), "ca.crt already exists")
	_, err := IssueCertificate(dir, "w 1", []Role{Worker}, nil, year)
	wantError(t, err, "w 1.crt already exists")
	if err := os.Remove(f.Cert); err != nil {
		t.Fatal(err)
	}
	_, err = IssueCertificate(dir, "w 1", []Role{Worker}, nil, year)
	wantError(t, err, "w 1.key already exists")
}

func TestIssueCertificate_RejectsInvalidArguments(t *testing.T) {
	dir := newCA(t)
	for name, c := range map[string]struct {
		roles    []Role
		validity time.Duration
		want     string
	}{
		"":                      {[]Role{Worker}, year, "the name"},
		"../w":                  {[]Role{Worker}, year, "can't be a path"},
		"a\x00b":                {[]Role{Worker}, year, "control character"},
		"ca":                    {[]Role{Worker}, year, "a path or ca"},
		strings.Repeat("n", 64): {[]Role{Worker}, year, "63 bytes"},
		"none":                  {nil, year, "no role"},
		"cook":                  {[]Role{"cook"}, year, `the role "cook"`},
		"never":                 {[]Role{Worker}, 0, "positive"},
		"older than its CA":     {[]Role{Worker}, 3 * year, "outlive the CA"},
	} {
		_, err := IssueCertificate(dir, name, c.roles, nil, c.validity)
		wantError(t, err, c.want)
	}
	_, err := IssueCertificate(t.TempDir(), "w", []Role{Worker}, nil, year)
	wantError(t, err, "the CA in")
}

func TestCertReloader_ExplainsMissingOrMismatchedFiles(t *testing.T) {
	dir, other := newCA(t), newCA(t)
	f, stranger := mustIssue(t, dir, "w", Worker), mustIssue(t, other, "s", Worker)
	for want, files := range map[string]Files{
		"--tls-key is missing":       {Cert: f.Cert, CA: f.CA},
		"--tls-ca is missing":        {Cert: f.Cert, Key: f.Key},
		"no such file":               {Cert: f.Cert, Key: "/nowhere", CA: f.CA},
		"does not match":             {Cert: f.Cert, Key: stranger.Key, CA: f.CA},
		"was signed by":              {Cert: stranger.Cert, Key: stranger.Key, CA: f.CA},
		"not a CA's":                 {Cert: f.Cert, Key: f.Key, CA: f.Cert},
		"keep ca.key to yourself":    {Cert: f.Cert, Key: f.Key, CA: filepath.Join(dir, caKeyFileName)},
		"failed to find certificate": {Cert: f.Key, Key: f.Key, CA: f.CA},
	} {
		_, err := OpenCertReloader(files)
		wantError(t, err, want)
	}
}

// A CA and its certificates can be created with the same validity, one after the other.
func TestIssueCertificate_AllowsSameValidityAsCA(t *testing.T) {
	dir := newCA(t)
	f, err := IssueCertificate(dir, "w", []Role{Worker}, nil, 2*year)
	if err != nil {
		t.Fatal(err)
	}
	mustOpenReloader(t, f)
}

func TestIssueCertificate_HostsBecomeAlternativeNames(t *testing.T) {
	dir := newCA(t)
	f, err := IssueCertificate(dir, "c", []Role{Coordinator}, []string{"mill.example", "10.0.0.1", "::1"}, year)
	if err != nil {
		t.Fatal(err)
	}
	leaf := mustOpenReloader(t, f).loadedTLSKeys.Cert.Leaf
	if len(leaf.DNSNames) != 1 || len(leaf.IPAddresses) != 2 {
		t.Errorf("got the names %v and the addresses %v, want 1 and 2", leaf.DNSNames, leaf.IPAddresses)
	}
}

func TestListenSecurity_RejectsUnsecuredPublicAddresses(t *testing.T) {
	for _, c := range []struct {
		listen             string
		tls, key, insecure bool
		want               []string
	}{
		{"127.0.0.1:7", false, false, false, nil},
		{"localhost:7", false, false, false, nil},
		{"[::1]:7", false, false, false, nil},
		{"[::ffff:127.0.0.1]:7", false, false, false, nil},
		{"0.0.0.0:7", true, true, false, nil},
		{"0.0.0.0:7", false, false, true, nil},
		{":7", false, false, false, []string{"submit jobs", "join the cluster's gossip", "--tls-cert", "--gossip-key-file", "--insecure"}},
		{"10.0.0.1:7", true, false, false, []string{"join the cluster's gossip", "--gossip-key-file"}},
		{"mill.example:7", false, true, false, []string{"submit jobs", "--tls-cert"}},
		{"7", false, false, true, []string{"not HOST:PORT"}},
	} {
		err := CheckListenSecurity(Coordinator, c.tls, c.key, c.insecure, c.listen)
		if open := InsecureListenWarning(Coordinator, c.tls, c.key, c.listen); err != nil && c.listen != "7" && !strings.HasPrefix(err.Error(), open+": ") ||
			err == nil && (open != "") != c.insecure {
			t.Errorf("on %s, InsecureListenWarning returns %q, which disagrees with CheckListenSecurity", c.listen, open)
		}
		if c.want == nil && err != nil {
			t.Errorf("%s was rejected: %v", c.listen, err)
		}
		if c.want != nil {
			wantError(t, err, c.want...)
		}
	}
}
