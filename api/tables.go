package api

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/sqlname"
)

// HasInput reports whether a job's source names any records. Without an input, the largest table
// of the first query becomes the source.
func HasInput(spec *pb.JobSpec) bool {
	s := spec.GetSource()
	return len(s.GetFiles()) > 0 || s.GetStdin() || len(s.GetRecords()) > 0 || s.GetRange() != nil || s.GetKafka() != nil
}

// LacksInput reports whether a job has no input, and no table that could replace it.
func LacksInput(spec *pb.JobSpec) bool {
	if HasInput(spec) || spec.GetFollow() != nil || len(spec.GetStages()) == 0 {
		return !HasInput(spec)
	}
	return len(FirstTables(spec, Tables(spec))) == 0
}

// FirstTables returns the tables that could be the input of a job's first stage.
func FirstTables(spec *pb.JobSpec, tables []*pb.Table) []*pb.Table {
	first := spec.GetStages()[0]
	refs := TableRefs(first.GetSql())
	if first.GetReads() != "" {
		refs = []TableRef{{Name: first.GetReads()}}
	}
	if slices.ContainsFunc(refs, func(r TableRef) bool { return IsInputName(r.Name) }) {
		return nil
	}
	return TablesIn(refs, tables)
}

// IsInputName reports whether a name in a query means the stage's input.
func IsInputName(name string) bool {
	return sqlname.Equal(name, SourceName) || sqlname.Equal(name, "batch")
}

// Tables returns a job's named tables, and then the files that its queries name. Each has only its
// name and its source.
func Tables(spec *pb.JobSpec) (tables []*pb.Table) {
	add := func(name, path string, format pb.Format) {
		src := &pb.Source{}
		if !HasInput(spec) {
			proto.Merge(src, spec.GetSource())
		}
		src.Format = cmp.Or(format, src.GetFormat())
		proto.Merge(src, spec.GetTableOptions()[name])
		src.Files, src.Folder = []string{path}, spec.GetSource().GetFolder()
		tables = append(tables, &pb.Table{Name: name, Source: src})
	}
	named, files := map[string]bool{}, map[string]bool{}
	for _, name := range slices.Sorted(maps.Keys(spec.GetTables())) {
		named[sqlname.Fold(name)] = true
		add(name, spec.GetTables()[name], pb.Format_FORMAT_UNSPECIFIED)
	}
	for _, query := range Queries(spec) {
		for _, ref := range TableRefs(*query) {
			if ref.Path != "" && !named[sqlname.Fold(ref.Name)] && !files[ref.Name] && len(tables) <= MaxTables {
				files[ref.Name] = true
				add(ref.Name, ref.Path, ref.Format)
			}
		}
	}
	return tables
}

// TablesIn returns the tables that references name, in the order of the tables.
func TablesIn(refs []TableRef, tables []*pb.Table) []*pb.Table {
	return slices.DeleteFunc(slices.Clone(tables), func(t *pb.Table) bool {
		return !slices.ContainsFunc(refs, func(r TableRef) bool { return sqlname.Equal(r.Name, t.GetName()) })
	})
}

// ScannedTable returns the table whose fragments a stage reads; nil for the job's own input.
func ScannedTable(job *pb.JobContext) *pb.Table {
	return cmp.Or(job.GetStage().GetScan().GetTable(), job.GetPlan().GetTable())
}

// Scanned returns the source and the format of the fragments that a stage reads.
func Scanned(job *pb.JobContext) (*pb.Source, *pb.Plan) {
	t := ScannedTable(job)
	if t == nil {
		return job.GetSpec().GetSource(), job.GetPlan()
	}
	return t.GetSource(), cmp.Or(t.GetFiles(), job.GetPlan())
}

// TableOption returns the flag that gives a table an option, quoted for a shell.
func TableOption(table, option string) string {
	return "--table-option " + shellQuoted(table+"."+option)
}

func shellQuoted(text string) string { return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'" }

// tables checks the names, paths and options of a job's tables.
func (c *checker) tables(spec *pb.JobSpec) {
	tables := Tables(spec)
	if len(tables) > MaxTables {
		if len(spec.GetTables()) <= MaxTables { // otherwise the field's bound reports it
			c.add("stages", fmt.Sprintf("read more than %d tables and files", MaxTables), "name many files with one pattern, such as 'logs/*.csv'")
		}
		return
	}
	var names []string
	for _, t := range tables {
		name, path := t.GetName(), t.GetSource().GetFiles()[0]
		at := join("tables", name)
		if _, named := spec.GetTables()[name]; !named {
			at = "the file " + quoted(path) + " in the query"
			c.text(at, path, bound{1, MaxPathBytes, 0})
		}
		c.url(at, path, downloadHint)
		if i := slices.IndexFunc(names, func(other string) bool { return sqlname.Equal(other, name) }); i >= 0 {
			c.add(at, "differs from "+quoted(names[i])+" only in case", "give one of them another name with --table")
		}
		names = append(names, name)
	}
	for _, name := range slices.Sorted(maps.Keys(spec.GetTableOptions())) {
		at := join("table_options", name)
		if !slices.Contains(names, name) {
			c.add(at, "names no table", DidYouMean(name, names, "use a table's name, or a file's path as the query has it"))
		}
		c.tableOptions(at, spec.GetTableOptions()[name])
	}
}

func (c *checker) tableOptions(at string, options *pb.Source) {
	if HasInput(&pb.JobSpec{Source: options}) || options.GetFolder() != "" {
		c.add(at, "names an input", "keep only format options here, and give the path under tables")
	}
	own := &checker{}
	own.csv(options)
	own.recordStart(options)
	rename := strings.NewReplacer("source.", at+".").Replace
	for _, f := range own.faults {
		c.add(rename(f.Path), rename(f.Problem), rename(f.Meant))
	}
}
