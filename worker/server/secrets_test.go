package server

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestSandbox_IsGivenAllSecretFilesToHide(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	pair := issueCertificates(t)["worker"]
	dir := filepath.Dir(pair.Key)
	combined := dir + "/combined.pem"
	must.OK(t, os.WriteFile(combined, append(must.Get(os.ReadFile(pair.Cert)), must.Get(os.ReadFile(pair.Key))...), 0o600))
	spec := identity.TokenSpec{Name: "t", Roles: []identity.Role{identity.Worker}, GossipKeys: []byte("a key"), Validity: time.Hour}
	config, lock, err := Config{Token: must.Get(identity.NewToken(identity.CAFilesIn(dir), spec))}.enrollWithToken()
	must.OK(t, err)
	defer lock.Close()
	rules := must.Get(netpolicy.ParseRules([]string{"a:1?cert=" + pair.Cert + "&key=" + pair.Key, "b:1?cert=" + combined, "c:1"}))

	var got []string
	for _, secret := range (&Server{config: config, networkRules: rules}).secretFiles() {
		got = append(got, secret.Path)
	}
	if want := []string{config.CertFolder, config.GossipKeyFile, combined, pair.Key}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
