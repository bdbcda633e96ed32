package cli

import (
	"fmt"
	"runtime"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
)

func (a *app) versionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version", Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			v := version()
			if a.json {
				return a.printJSON(v)
			}
			_, err := fmt.Fprintln(a.stdout, v)
			return err
		},
	}
}

func (a *app) schemaCommand() *cobra.Command {
	return &cobra.Command{
		Use: "schema", Short: "Print the JSON Schema of job files",
		Long: `Print the JSON Schema (draft 2020-12) of job files. Editors use it to complete
and check job files.`,
		Example: `  millrace schema >job.schema.json

  # then, at the top of a job file, for editors with a YAML language server:
  # yaml-language-server: $schema=job.schema.json`,
		Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			_, err := a.stdout.Write(api.Schema())
			return err
		},
	}
}

// versionInfo is what `version` prints.
type versionInfo struct {
	Version string `json:"version"`
	Go      string `json:"go"`
	System  string `json:"os"`
	Machine string `json:"arch"`
}

func (v versionInfo) String() string {
	return fmt.Sprintf("millrace %s %s %s/%s", v.Version, v.Go, v.System, v.Machine)
}

// Version is the release that this code is, or will become. scripts/release reads it.
const Version = "0.1.0"

func version() versionInfo {
	return versionInfo{Version, runtime.Version(), runtime.GOOS, runtime.GOARCH}
}
