package cli

import (
	"encoding/json"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/engine/processors/python"
)

// pickleCommand is only for the Python package. Its argument is a python.Conversion as JSON.
func (a *app) pickleCommand() *cobra.Command {
	return &cobra.Command{
		Use: "pickle CONVERSION", Short: "Convert an Arrow stream to Python's values", Hidden: true, Args: cobra.ExactArgs(1),
		PersistentPreRun: func(*cobra.Command, []string) {}, // it has no settings
		RunE: func(_ *cobra.Command, args []string) error {
			var conversion python.Conversion
			if err := json.Unmarshal([]byte(args[0]), &conversion); err != nil {
				return err
			}
			return conversion.Run(a.stdin, a.stdout)
		},
	}
}
