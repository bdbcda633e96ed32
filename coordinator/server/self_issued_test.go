package server

import (
	"bytes"
	"crypto/tls"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/tests/must"
)

func configWithOnlyCA(t *testing.T) (c Config, dir string) {
	dir = t.TempDir()
	must.OK(t, identity.CreateCA(dir, time.Hour))
	c = loopbackConfig()
	c.TLS = identity.SelfIssuedFiles(identity.CAFilesIn(dir), identity.Coordinator)
	return c, dir
}

func TestSelfIssued_PassesStandardHostNameVerification(t *testing.T) {
	c, dir := configWithOnlyCA(t)
	c.AdvertiseAddr = "127.0.0.9"
	s, _ := startServer(t, c)
	client := must.Get(must.Get(identity.IssueCertificate(dir, "billing", []identity.Role{identity.Client}, nil, time.Hour)).Read())

	for name, wantsValid := range map[string]bool{
		"coordinator": true, "millrace": true, "localhost": true, "127.0.0.1": true, "127.0.0.9": true, must.Get(os.Hostname()): true,
		"other.example": false,
	} {
		config := &tls.Config{ServerName: name, RootCAs: client.CAs, Certificates: []tls.Certificate{client.Cert}, NextProtos: []string{"h2"}}
		conn, err := (&tls.Dialer{Config: config}).DialContext(testContext(t), "tcp", s.ListenAddr())
		if (err == nil) != wantsValid {
			t.Errorf("%s: got %v, want success: %v", name, err, wantsValid)
		}
		if err == nil {
			conn.Close()
		}
	}
}

func TestSelfIssued_DerivesLeaseKeyUnlessItHasFile(t *testing.T) {
	c, dir := configWithOnlyCA(t)
	leaseKey := func() []byte {
		s := &Server{config: c}
		must.OK(t, s.configureWorkerRestrictions())
		return s.leaseKeys.Keys()[0]
	}

	derived := leaseKey()
	if !bytes.Equal(leaseKey(), derived) {
		t.Error("two coordinators derive different keys")
	}
	must.OK(t, os.WriteFile(filepath.Join(dir, "lease.key"), []byte(gossip.NewKey()), 0o600))
	if bytes.Equal(leaseKey(), derived) {
		t.Error("lease.key is ignored")
	}
	c.LeaseKeyFile = filepath.Join(dir, "misspelled.key")
	if err := (&Server{config: c}).configureWorkerRestrictions(); err == nil {
		t.Error("a missing --lease-key-file is accepted")
	}
}
