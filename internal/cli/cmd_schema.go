package cli

import (
	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/jobspec"
)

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
			_, err := a.stdout.Write(jobspec.Schema())
			return err
		},
	}
}
