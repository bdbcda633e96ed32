package cli

import (
	"bytes"
	"errors"
	"os"
	"runtime/debug"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/drivers"
)

func TestVersion_PrintsCommitAndSQLSupport(t *testing.T) {
	w := newWorkspace(t, nil)
	sql := "\nSQL is not built in\n"
	if drivers.DuckDB.IsLinked() {
		sql = "\nDuckDB v"
	}
	got := w.run("", "version").stdout
	if !strings.HasPrefix(got, "millrace "+Version+"\ncommit ") || !strings.Contains(got, sql) {
		t.Errorf("got %s", got)
	}
	w.want(w.run("", "--version"), 0, got)
}

func TestVersion_NamesCommitOrModule(t *testing.T) {
	local, downloaded := debug.Module{Path: modulePath, Version: "(devel)"}, debug.Module{Path: modulePath, Version: "v0.1.0", Sum: "h1:x"}
	replaced, other := downloaded, debug.Module{Path: "example.com/worker"}
	replaced.Replace = &local
	vcs := func(modified string) []debug.BuildSetting {
		return []debug.BuildSetting{{Key: "vcs.revision", Value: "abc"}, {Key: "vcs.modified", Value: modified}}
	}
	for name, test := range map[string]struct {
		build debug.BuildInfo
		want  string
	}{
		"a clone":             {debug.BuildInfo{Main: local, Settings: vcs("false")}, "commit abc"},
		"a changed clone":     {debug.BuildInfo{Main: local, Settings: vcs("true")}, "commit abc-dirty"},
		"no stamp":            {debug.BuildInfo{Main: local}, "commit unknown"},
		"go install":          {debug.BuildInfo{Main: downloaded}, "module v0.1.0"},
		"another module":      {debug.BuildInfo{Main: other, Deps: []*debug.Module{&downloaded}, Settings: vcs("false")}, "module v0.1.0"},
		"a local replacement": {debug.BuildInfo{Main: other, Deps: []*debug.Module{&replaced}, Settings: vcs("false")}, "commit unknown"},
	} {
		var v versionInfo
		v.Commit, v.Module = sourceRevision(&test.build)
		if got := strings.Split(v.String(), "\n")[1]; got != test.want {
			t.Errorf("%s: got %q, want %q", name, got, test.want)
		}
	}
}

// The release script sets variables with the linker's -X flag. The linker silently ignores a wrong name there, so
// this test checks the names.
func TestVersion_VariablesMatchReleaseScript(t *testing.T) {
	script, err := os.ReadFile("../../../scripts/release")
	source, sourceErr := os.ReadFile("cmd_version.go")
	if err := errors.Join(err, sourceErr); err != nil {
		t.Fatal(err)
	}
	for inScript, inSource := range map[string]string{
		"internal/client/cli/cmd_version.go": `const Version = "`, "/internal/client/cli.releaseCommit=": "var releaseCommit string",
	} {
		if !bytes.Contains(script, []byte(inScript)) || !bytes.Contains(source, []byte(inSource)) {
			t.Errorf("scripts/release must have %q, and cmd_version.go %q", inScript, inSource)
		}
	}
}
