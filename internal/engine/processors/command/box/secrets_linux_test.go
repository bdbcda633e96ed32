package box

import (
	"log/slog"
	"os"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestVisibleSecretsAreRefused(t *testing.T) {
	shown, hidden := t.TempDir(), t.TempDir()
	must.OK(t, os.WriteFile(shown+"/key", nil, 0o600))
	must.OK(t, os.Symlink(shown, hidden+"/link"))
	key := func(path string) []Secret { return []Secret{{"key", path}} }
	open := func(c Config) (log string, err error) {
		var logged strings.Builder
		c.Logger, c.NoGroups = slog.New(slog.NewTextHandler(&logged, nil)), true
		_, err = Open(c)
		return logged.String(), err
	}
	if _, err := open(Config{Sandbox: On, Temp: hidden}); err != nil {
		t.Skipf("SKIPPED: %v", err)
	}
	const complaint = "programs can read the worker's"
	for name, c := range map[string]Config{
		"a key in a data root":          {Temp: hidden, Roots: []string{shown}, Secrets: key(shown + "/key")},
		"a key behind a link":           {Temp: hidden, Roots: []string{shown}, Secrets: key(hidden + "/link/key")},
		"a root behind a link":          {Temp: hidden, Roots: []string{hidden + "/link"}, Secrets: key(shown + "/key")},
		"a key in --allow-read":         {Temp: hidden, Read: []string{shown + "/key"}, Secrets: key(shown + "/key")},
		"a key in a Python environment": {Temp: hidden, Programs: []string{shown}, Secrets: key(shown + "/key")},
		"a key in /usr":                 {Temp: hidden, Secrets: key("/usr/bin/env")},
		"a public key file in /etc":     {Temp: hidden, Secrets: key("/etc/passwd")},
		"all of /etc":                   {Temp: hidden, Read: []string{"/etc"}, Secrets: key("/etc/shadow")},
		"the temporary folder":          {Temp: shown, Roots: []string{shown}},
		"the cache folder":              {Temp: hidden, Read: []string{shown}, Cache: shown + "/cache"},
	} {
		for _, mode := range []struct {
			sandbox                  string
			trusted, refused, warned bool
		}{{sandbox: On, refused: true}, {sandbox: On, trusted: true, warned: true}, {sandbox: Auto, warned: true}, {sandbox: Off}} {
			c.Sandbox, c.TrustedUsers = mode.sandbox, mode.trusted
			log, err := open(c)
			refused := err != nil && strings.Contains(err.Error(), complaint)
			if refused != mode.refused || strings.Contains(log, complaint) != mode.warned {
				t.Errorf("%s, %+v: got %v, and the log %q", name, mode, err, log)
			}
		}
	}
	if _, err := open(Config{Sandbox: On, Temp: hidden, Roots: []string{shown}, Secrets: key("/etc/shadow")}); err != nil {
		t.Errorf("a private file in /etc: %v", err)
	}
}
