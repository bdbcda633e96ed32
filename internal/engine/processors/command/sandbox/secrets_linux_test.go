package sandbox

import (
	"log/slog"
	"os"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestOpen_RejectsSecretsVisibleToPrograms(t *testing.T) {
	shown, hidden := t.TempDir(), t.TempDir()
	must.OK(t, os.WriteFile(shown+"/key", nil, 0o600))
	must.OK(t, os.Symlink(shown, hidden+"/link"))
	key := func(path string) []Secret { return []Secret{{"key", path}} }
	open := func(c Config) (log string, err error) {
		var logged strings.Builder
		c.Logger, c.DisableCgroups = slog.New(slog.NewTextHandler(&logged, nil)), true
		_, err = Open(c)
		return logged.String(), err
	}
	if _, err := open(Config{Sandbox: ModeOn, TempDir: hidden}); err != nil {
		t.Skipf("SKIPPED: %v", err)
	}
	const complaint = "programs can read the worker's"
	for name, c := range map[string]Config{
		"a key in a data root":          {TempDir: hidden, DataRoots: []string{shown}, Secrets: key(shown + "/key")},
		"a key behind a link":           {TempDir: hidden, DataRoots: []string{shown}, Secrets: key(hidden + "/link/key")},
		"a root behind a link":          {TempDir: hidden, DataRoots: []string{hidden + "/link"}, Secrets: key(shown + "/key")},
		"a key in --allow-read":         {TempDir: hidden, ReadablePaths: []string{shown + "/key"}, Secrets: key(shown + "/key")},
		"a key in a Python environment": {TempDir: hidden, ProgramPaths: []string{shown}, Secrets: key(shown + "/key")},
		"a key in /usr":                 {TempDir: hidden, Secrets: key("/usr/bin/env")},
		"a public key file in /etc":     {TempDir: hidden, Secrets: key("/etc/passwd")},
		"all of /etc":                   {TempDir: hidden, ReadablePaths: []string{"/etc"}, Secrets: key("/etc/shadow")},
		"the temporary folder":          {TempDir: shown, DataRoots: []string{shown}},
		"the cache folder":              {TempDir: hidden, ReadablePaths: []string{shown}, CacheDir: shown + "/cache"},
	} {
		for _, mode := range []struct {
			sandbox                  string
			trusted, refused, warned bool
		}{{sandbox: ModeOn, refused: true}, {sandbox: ModeOn, trusted: true, warned: true}, {sandbox: ModeAuto, warned: true}, {sandbox: ModeOff}} {
			c.Sandbox, c.TrustedUsers = mode.sandbox, mode.trusted
			log, err := open(c)
			refused := err != nil && strings.Contains(err.Error(), complaint)
			if refused != mode.refused || strings.Contains(log, complaint) != mode.warned {
				t.Errorf("%s, %+v: got %v, and the log %q", name, mode, err, log)
			}
		}
	}
	if _, err := open(Config{Sandbox: ModeOn, TempDir: hidden, DataRoots: []string{shown}, Secrets: key("/etc/shadow")}); err != nil {
		t.Errorf("a private file in /etc: %v", err)
	}
}
