package cli

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/tests/must"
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

// Operators tell builds apart by their versions, so a commit after a release must not print that release's number. The
// changelog marks a version as released by naming its commit, which only a later commit can do.
func TestVersion_IsHigherThanEveryRelease(t *testing.T) {
	parse := func(version string) []int {
		numbers := make([]int, 3)
		must.Get(fmt.Sscanf(version, "%d.%d.%d", &numbers[0], &numbers[1], &numbers[2]))
		return numbers
	}
	var commits []string
	for i, section := range strings.Split(string(must.Get(os.ReadFile("../../../CHANGELOG.md"))), "\n## ")[1:] {
		heading, text, _ := strings.Cut(section, "\n")
		commit := regexp.MustCompile(`^.*\bcommit ([0-9a-f]{9})`).FindStringSubmatch(strings.TrimSpace(text))
		if i == 0 && commit == nil && (heading == "Unreleased" || heading == Version) {
			continue
		}
		if commit == nil {
			t.Fatalf("the first line of the changelog's section %s must name the release's commit", heading)
		}
		if slices.Compare(parse(Version), parse(heading)) <= 0 {
			t.Errorf("Version is %s, which must be higher than the release %s", Version, heading)
		}
		commits = append(commits, commit[1])
	}

	if !bytes.Contains(must.Get(os.ReadFile("../../../Makefile")), []byte("\nFROM = "+commits[0]+"\n")) {
		t.Errorf("FROM in the Makefile must be %s, which is the latest release in the changelog", commits[0])
	}
	// The command fails, and prints nothing, if there is no such tag.
	if later, _ := exec.Command("git", "rev-list", "v"+Version+"..HEAD", "--").Output(); len(later) > 0 {
		t.Errorf("Version is %s, but an earlier commit has that tag; follow the steps for releases in CONTRIBUTING.md", Version)
	}
}

func TestVersion_CopiesAreCurrent(t *testing.T) {
	for file, prefix := range map[string]string{
		"internal/engine/format/parquet.go": `"millrace version `,
		"deploy/helm/millrace/Chart.yaml":   "\nversion: ",
		"docs/guides/api.md":                "  ",
		"docs/guides/cluster.md":            "  ",
		"docs/guides/operations.md":         "  ",
	} {
		if !bytes.Contains(must.Get(os.ReadFile("../../../"+file)), []byte(prefix+Version)) {
			t.Errorf("%s must have the version %s", file, Version)
		}
	}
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
