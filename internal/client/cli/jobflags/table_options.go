package jobflags

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/settings"
)

// addTableOptionFlag adds --table-option, which applies a format flag such as --csv-header to one table.
func (f *Flags) addTableOptionFlag() {
	// Each table has a private set of format flags, which parses the option as if it were on the command line.
	tables := map[string]*Flags{}
	parse := func(s string) (bool, error) {
		name, option, value, ok := splitTableOption(s)
		if !ok {
			return false, fmt.Errorf("%q is not TABLE.FLAG=VALUE with a format flag, such as users.csv-delimiter=';'", s)
		}
		if tables[name] == nil {
			tables[name] = newInputFormatFlags()
		}

		flag := tables[name].cmd.Flags().Lookup(option)
		if flag.Changed && !settings.IsRepeatable(flag) && flag.Value.String() != value {
			return false, fmt.Errorf("%s.%s is given twice, with different values", name, option)
		}
		return true, tables[name].cmd.Flags().Set(option, value)
	}

	added := addRepeatableFlag(f, "table-option", "table_options", "TABLE.FLAG=VALUE", "set a format flag for one table, such as users.csv-delimiter=';' (repeatable)", parse)
	added.apply = func(spec *pb.JobSpec, _ any) {
		if spec.TableOptions == nil {
			spec.TableOptions = map[string]*pb.Source{}
		}
		for table, flags := range tables {
			tableSpec := &pb.JobSpec{Source: spec.TableOptions[table]}
			flags.applyToSpec(tableSpec)
			spec.TableOptions[table] = tableSpec.GetSource()
		}
	}
}

// newInputFormatFlags returns a new Flags with only the input format flags, such as --format and --csv-header.
func newInputFormatFlags() *Flags {
	f := &Flags{cmd: &cobra.Command{}}
	f.addSourceFlags()
	return f
}

// splitTableOption parses TABLE.FLAG=VALUE. TABLE may be a path that contains dots and equals signs.
// TABLE therefore ends at the first ".FLAG=" where FLAG is a known format flag.
func splitTableOption(s string) (table, option, value string, ok bool) {
	table = s
	for _, flag := range newInputFormatFlags().definitions {
		if before, after, found := strings.Cut(s, "."+flag.name+"="); found && len(before) < len(table) {
			table = before
			option = flag.name
			value = after
			ok = true
		}
	}
	return table, option, value, ok
}
