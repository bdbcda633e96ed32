package cli

import (
	"cmp"
	"fmt"
	"runtime"
	"runtime/debug"
	"slices"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// Version is Millrace's version number. Between releases, it is the number of the next release.
// scripts/release reads this constant.
const Version = "0.3.0"

// releaseCommit is the Git commit of a release build. scripts/release sets it with a linker flag. In
// other builds it is empty, and `millrace version` takes the commit from Go's build information.
var releaseCommit string

const modulePath = "github.com/millrace/millrace"

func (a *app) versionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version, the commit and DuckDB's version", Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error { return a.printVersion() },
	}
}

func (a *app) printVersion() error {
	v := versionInfo{Version: Version, DuckDB: duckdb.Version(), Go: runtime.Version(), OS: runtime.GOOS, Arch: runtime.GOARCH}
	if build, ok := debug.ReadBuildInfo(); ok {
		v.Commit, v.Module = sourceRevision(build)
	}
	v.Commit = cmp.Or(releaseCommit, v.Commit)

	if a.wantsJSON {
		return a.printJSON(v)
	}
	return a.printf("%s\n", v)
}

// sourceRevision identifies the Millrace source code in this binary. It returns the Git commit if the binary was built
// in a clone of Millrace. It returns the module version if the go command downloaded Millrace. The commit is empty
// if another module imports Millrace, because Go records only the main module's commit.
func sourceRevision(build *debug.BuildInfo) (commit, module string) {
	if build.Main.Path != modulePath {
		if i := slices.IndexFunc(build.Deps, func(m *debug.Module) bool { return m.Path == modulePath }); i >= 0 {
			return "", downloadedModuleVersion(cmp.Or(build.Deps[i].Replace, build.Deps[i]))
		}
		return "", ""
	}

	vcs := map[string]string{}
	for _, s := range build.Settings {
		vcs[s.Key] = s.Value
	}
	commit = vcs["vcs.revision"]
	if vcs["vcs.modified"] == "true" {
		commit += "-dirty"
	}
	return commit, downloadedModuleVersion(&build.Main)
}

// downloadedModuleVersion returns a module's version, or "" if its code came from a local folder.
func downloadedModuleVersion(m *debug.Module) string {
	if m.Sum == "" {
		return ""
	}
	return m.Version
}

// versionInfo is the output of `millrace version`. A field is empty if its value is unknown.
type versionInfo struct {
	Version string `json:"version"`
	Commit  string `json:"commit"`
	Module  string `json:"module"`
	DuckDB  string `json:"duckdb"` // empty in a build without SQL
	Go      string `json:"go"`
	OS      string `json:"os"`
	Arch    string `json:"arch"`
}

func (v versionInfo) String() string {
	source := "commit " + cmp.Or(v.Commit, "unknown")
	sql := "DuckDB " + v.DuckDB
	if v.Commit == "" && v.Module != "" {
		source = "module " + v.Module
	}
	if v.DuckDB == "" {
		sql = "SQL is not built in"
	}
	return fmt.Sprintf("millrace %s\n%s\n%s\n%s %s/%s", v.Version, source, sql, v.Go, v.OS, v.Arch)
}
