package cli

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
)

// tableOptions adds --table-option, which gives one table any of the input's format flags.
func (f *jobFlags) tableOptions() {
	tables := map[string]*jobFlags{}
	parse := func(s string) (bool, error) {
		name, option, value, ok := splitTableOption(s)
		if !ok {
			return false, fmt.Errorf("%q is not TABLE.FLAG=VALUE with a format flag, such as users.csv-delimiter=';'", s)
		}
		if tables[name] == nil {
			tables[name] = formatFlags()
		}
		return true, tables[name].cmd.Flags().Set(option, value)
	}
	const name = "table-option"
	flag(f, name, "", "TABLE.FLAG=VALUE", "set a format flag for one table, such as users.csv-delimiter=';' (repeatable)", parse,
		func(spec *pb.JobSpec, _ bool) {
			for table, flags := range tables {
				own := &pb.JobSpec{Source: spec.GetTableOptions()[table]}
				flags.spec(own)
				setTableOptions(spec, table, own.GetSource())
			}
		})
	f.try[name] = func(spec *pb.JobSpec) { setTableOptions(spec, "x", &pb.Source{}) }
}

func setTableOptions(spec *pb.JobSpec, table string, options *pb.Source) {
	if spec.TableOptions == nil {
		spec.TableOptions = map[string]*pb.Source{}
	}
	spec.TableOptions[table] = options
}

// formatFlags returns a new set of the flags that say how to read files.
func formatFlags() *jobFlags {
	f := &jobFlags{cmd: &cobra.Command{}, apply: map[string]func(*pb.JobSpec){}, try: map[string]func(*pb.JobSpec){}}
	f.source()
	return f
}

// splitTableOption parses TABLE.FLAG=VALUE. The table may be a path with dots and equals signs, so
// the first known flag ends it.
func splitTableOption(s string) (table, option, value string, ok bool) {
	table = s
	for _, name := range slices.Sorted(maps.Keys(formatFlags().apply)) {
		if before, after, found := strings.Cut(s, "."+name+"="); found && len(before) < len(table) {
			table, option, value, ok = before, name, after, true
		}
	}
	return table, option, value, ok
}
