package pg

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestConnConfig_UsesPasswordOnlyForItsAddress(t *testing.T) {
	passfile := filepath.Join(t.TempDir(), "pgpass")
	must.OK(t, os.WriteFile(passfile, []byte("*:*:*:*:from-file\n"), 0o600))
	t.Setenv("PGPASSFILE", passfile)
	t.Setenv("PGOPTIONS", "-c private=1")
	t.Setenv("DB", "granted")
	rules, err := netpolicy.ParseRules([]string{"db:5432=DB", "standby:5432=DB", "open:5432"})
	must.OK(t, err)
	for _, ambient := range []string{"", "from-environment"} {
		t.Setenv("PGPASSWORD", ambient)
		for url, want := range map[string]string{
			"me@db:5432/x": "granted", "me@db:5432,standby:5432/x?sslmode=require": "granted", "me@open:5432/x": "", "me:@open:5432/x": "",
			"me@db:5432/x?host=open": "",
		} {
			config, err := parseConnConfig(rules, "postgres://"+url)
			must.OK(t, err)
			if config.Password != want || len(config.RuntimeParams) > 0 || want != "granted" && config.SSLCertMode != "disable" {
				t.Errorf("%s: password %q, parameters %v, certificate %s", url, config.Password, config.RuntimeParams, config.SSLCertMode)
			}
		}
	}
	refused := map[string]string{
		"evil:5432": "--allow-connect evil:5432", "db:5432,evil:1": "--allow-connect evil:1", "db:5432?port=1": "--allow-connect db:1",
		"db:5432?host=/tmp": "--allow-connect /tmp/.s.PGSQL.5432", "db:5432,open:5432": "different passwords",
		"db:5432?sslmode=disable": "only with TLS",
	}
	for _, name := range []string{"service", "servicefile", "passfile", "p%61ssfile", "sslkey", "sslcert", "sslrootcert", "options"} {
		refused["db:5432/x?"+name+"="+passfile] = "only the parameters"
	}
	for url, want := range refused {
		if _, err := parseConnConfig(rules, "postgres://me@"+url); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", url, err, want)
		}
	}
	if config, err := parseConnConfig(nil, "postgres://me@anywhere/x"); err != nil || config.Password != "from-environment" {
		t.Errorf("the user's own process ignores PGPASSWORD: %v", err)
	}
}

func TestConnConfig_RequiresTLSForRemotePasswords(t *testing.T) {
	t.Setenv("DB", "granted")
	for rule, mayBePlain := range map[string]bool{"db:5432=DB": false, "db:5432=DB?tls=false": true, "db:5432": true, "127.0.0.1:5432=DB": true} {
		rules, err := netpolicy.ParseRules([]string{rule})
		must.OK(t, err)
		host, _, _ := strings.Cut(rule, ":")
		for _, mode := range []string{"prefer", "allow"} {
			config, err := parseConnConfig(rules, "postgres://me@"+host+":5432/x?sslmode="+mode)
			must.OK(t, err)
			if got := config.TLSConfig == nil || len(config.Fallbacks) > 0; got != mayBePlain {
				t.Errorf("%s, sslmode=%s: a try without TLS: %v", rule, mode, got)
			}
		}
	}
}
