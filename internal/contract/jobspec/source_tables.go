package jobspec

import (
	"maps"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/connectorspec"
)

// HasInput reports whether a job's source specifies any input. If it doesn't, the largest table of the first query
// becomes the source.
func HasInput(spec *pb.JobSpec) bool {
	s := spec.GetSource()
	return len(s.GetFiles()) > 0 || s.GetStdin() || len(s.GetRecords()) > 0 ||
		s.GetRange() != nil || len(s.GetLists()) > 0 || connectorspec.SourceFieldName(s) != ""
}

// MayHaveEmptyRecords reports whether a job's source may be an empty list of records, which Protocol Buffers can't tell
// from a source that names no input. A source with a folder doesn't count, because `submit` sets that field even if the
// user has forgotten the input.
func MayHaveEmptyRecords(spec *pb.JobSpec) bool {
	namesNothing := !HasInput(spec) && spec.GetSource().GetFolder() == ""
	return spec.GetSource() != nil && namesNothing && spec.GetFollow() == nil
}

// LacksRequiredInput reports whether a job needs an input but has none. It gives a query the benefit of the doubt: only
// the planner can tell whether a query needs an input, because that takes DuckDB's parser.
func LacksRequiredInput(spec *pb.JobSpec) bool {
	if HasInput(spec) || spec.GetFollow() != nil || len(spec.GetStages()) == 0 {
		return !HasInput(spec)
	}
	if first := spec.GetStages()[0]; first.GetReads() != "" {
		return !HasTable(spec, first.GetReads())
	}
	return spec.GetStages()[0].GetSql() == ""
}

// IsStageInputAlias reports whether a name in a query means the stage's input.
func IsStageInputAlias(name string) bool {
	return sqlname.Equal(name, SourceName) || sqlname.Equal(name, "batch")
}

// FormatTableOptionFlag returns the --table-option flag that sets an option for a table, quoted for a shell.
func FormatTableOptionFlag(table, option string) string {
	return "--table-option " + shellword.Quote(table+"."+option)
}

// checkNamedTables checks the names, paths and options of a job's named tables. The planner checks the files
// that queries name.
func (c *specChecker) checkNamedTables(spec *pb.JobSpec) {
	if max(len(spec.GetTables()), len(spec.GetTableOptions())) > MaxTables { // the fields' length check reports this
		return
	}

	names := slices.Sorted(maps.Keys(spec.GetTables()))
	for i, name := range names {
		// A flag had a URL without a name, and was split at the URL's first "=". Don't quote the name, which may
		// hold a password.
		if location.IsURL(name) {
			c.addError("tables", "has a URL in place of a name", "put a name before it, as in users=URL")
			continue
		}

		at := joinFieldPath("tables", name)
		if path := spec.GetTables()[name]; isConnectorURL(path) {
			c.checkConnectorInput(at, path, spec.GetFollow() != nil && connectorspec.HasRegisteredKinds())
		} else {
			c.checkLocation(at, path)
		}
		if same := slices.IndexFunc(names[:i], func(other string) bool { return sqlname.Equal(other, name) }); same >= 0 {
			c.addError(at, "differs from "+quoteTruncated(names[same])+" only in case", "give one of them another name")
		}
	}

	for _, name := range slices.Sorted(maps.Keys(spec.GetTableOptions())) {
		c.checkTableOptions(joinFieldPath("table_options", name), spec.GetTableOptions()[name])
	}
}

// checkTableOptions checks a table's options like those of the job's source. Those checks word their faults in terms of
// "source.", so that prefix is replaced by the table's path.
func (c *specChecker) checkTableOptions(at string, options *pb.Source) {
	tableChecker := &specChecker{}
	tableChecker.checkCSVDialect(options)
	tableChecker.checkRecordStartPattern(options)
	rename := strings.NewReplacer("source.", at+".").Replace
	for _, f := range tableChecker.faults {
		c.addError(rename(f.Path), rename(f.Problem), rename(f.Meant))
	}
}
