// Package catalog decides which tables a job has: the named tables, and the files that its queries mention,
// with the options of calls such as read_csv. It uses DuckDB to parse the queries, and opens no files.
//
// The planner's result is authoritative. Other workers use this package to verify a plan, and a client uses it
// when it needs to know the files. The coordinator never uses it.
package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ErrNoInput is returned when a job's first stage reads the input, but the job has none.
var ErrNoInput = errors.New("no input: name files, folders or patterns, or - for standard input; " +
	"or let the query read only files, as in FROM 'data.csv', and tables, as in --table NAME=FILE")

// Catalog holds the tables of a job. It is not safe for concurrent use.
type Catalog struct {
	// Spec is a rewritten copy of the job's spec. Each of its queries is one SELECT that reads tables by name, and
	// has constants in place of parameters. Its table_options include the options given in the queries.
	Spec *pb.JobSpec
	// Tables lists the job's named tables, followed by a table for each set of files that a query reads directly.
	// Only the name and the source of each table are set.
	Tables []*workpb.Table
	// HasInput is like jobspec.HasInput, but is also true for an empty list of records that the job reads.
	HasInput bool

	db              sqlsplit.Querier
	fileTables      []fileTable
	parsedByText    map[string]*sqlscript.Query    // the parsed queries, keyed by their text
	tableNamesByRef map[*sqlscript.TableRef]string // maps each reference to files in a query to its table's name
}

// fileTable is a table for files that a query reads directly, as in FROM 'data.csv'.
type fileTable struct {
	name string
	// source holds only the settings that the query itself specifies.
	source *pb.Source
}

// Build finds the tables of a job that has passed jobspec.Check. The db argument may be nil if the job has no
// query. Build returns a *sqlsplit.QueryError for an invalid query.
func Build(ctx context.Context, db sqlsplit.Querier, spec *pb.JobSpec) (*Catalog, error) {
	c, err := build(ctx, db, spec, jobspec.HasInput(spec))
	if err != nil || !jobspec.MayHaveEmptyRecords(spec) {
		return c, err
	}

	// The source's options belong to the empty records if the job reads them, and otherwise to its tables.
	if _, err := c.FirstStageTables(ctx); errors.Is(err, ErrNoInput) || jobspec.LacksRequiredInput(spec) {
		return build(ctx, db, spec, true)
	}
	return c, nil
}

func build(ctx context.Context, db sqlsplit.Querier, spec *pb.JobSpec, hasInput bool) (*Catalog, error) {
	c := newCatalogWithInput(db, spec, hasInput)
	for _, q := range collectQueryFields(c.Spec.GetStages(), "stages", "") {
		err := c.resolveFileReferences(ctx, q.sql)
		if queryErr, ok := errors.AsType[*sqlsplit.QueryError](err); ok && len(jobspec.FlattenedStages(spec)) > 1 {
			return nil, newQueryError("stage %s: %s", q.stageName, queryErr.Message)
		}
		if err != nil {
			return nil, err
		}
	}

	if faults := c.checkTableOptionNames(); len(faults) > 0 {
		return nil, newQueryError("%v", faults)
	}
	return c, nil
}

func newCatalog(db sqlsplit.Querier, spec *pb.JobSpec) *Catalog {
	return newCatalogWithInput(db, spec, jobspec.HasInput(spec))
}

func newCatalogWithInput(db sqlsplit.Querier, spec *pb.JobSpec, hasInput bool) *Catalog {
	c := &Catalog{
		Spec:            proto.CloneOf(spec),
		HasInput:        hasInput,
		db:              db,
		parsedByText:    map[string]*sqlscript.Query{},
		tableNamesByRef: map[*sqlscript.TableRef]string{},
	}
	for _, name := range slices.Sorted(maps.Keys(spec.GetTables())) {
		c.addTable(name, &pb.Source{Files: []string{spec.GetTables()[name]}})
	}
	return c
}

func newQueryError(format string, args ...any) error {
	return &sqlsplit.QueryError{Message: fmt.Sprintf(format, args...), Position: -1}
}

// queryField is a field of a job that holds SQL.
type queryField struct {
	sql *string
	// jobFilePath is the field's path in a job file, and stageName is the stage's name or number.
	jobFilePath, stageName string
}

// collectQueryFields returns the queries of a list of stages. An unnamed stage is identified by prefix followed by its
// number.
func collectQueryFields(stages []*pb.Stage, list, prefix string) (all []queryField) {
	for i, s := range stages {
		path := fmt.Sprintf("%s[%d]", list, i)
		name := cmp.Or(s.GetName(), prefix+strconv.Itoa(i+1))
		if p, ok := s.GetProcessor().(*pb.Stage_Sql); ok {
			all = append(all, queryField{&p.Sql, path + ".sql", name})
		}
		all = append(all, collectQueryFields(s.GetRepeat().GetStages(), path+".repeat.stages", name+".")...)
		if r := s.GetRepeat(); r.GetUntil() != "" {
			all = append(all, queryField{&r.Until, path + ".repeat.until", name + ".until"})
		}
	}
	return all
}

// parseCached parses a script with the values of the job's parameters, and caches the result.
func (c *Catalog) parseCached(ctx context.Context, sql string) (*sqlscript.Query, error) {
	if q := c.parsedByText[sql]; q != nil {
		return q, nil
	}
	bound, err := sqlscript.BindParams(sql, c.Spec.GetParams())
	if err != nil {
		return nil, err
	}
	c.parsedByText[sql], err = sqlscript.Parse(ctx, c.db, bound)
	return c.parsedByText[sql], err
}

// resolveFileReferences adds tables for the files that the script in *sql reads. It then replaces *sql with a single
// query that reads these tables by name.
func (c *Catalog) resolveFileReferences(ctx context.Context, sql *string) error {
	q, err := c.parseCached(ctx, *sql)
	if err != nil {
		return err
	}

	tables := map[*sqlscript.TableRef]string{}
	for _, r := range q.TableRefs {
		if !r.IsFunctionCall && !r.HasAtClause && c.isInputTableOrStage(r.Name) {
			continue
		}
		read, err := c.readSpecForRef(q, r)
		if err != nil {
			return err
		}

		name := c.ensureFileTable(read)
		c.tableNamesByRef[r] = name
		if len(c.Tables) > jobspec.MaxTables {
			return newQueryError("the job reads more than %d tables and files: "+
				"name many files with one pattern, such as 'logs/*.csv', or with one list", jobspec.MaxTables)
		}
		tables[r] = read.replacementSQL(duckdb.QuoteName(name))
	}
	*sql, err = q.ReplaceTableRefs(ctx, c.db, func(r *sqlscript.TableRef) string { return tables[r] })
	return err
}

// isInputTableOrStage reports whether a name refers to the input, a named table or a stage.
func (c *Catalog) isInputTableOrStage(name string) bool {
	isNamedStage := func(s *pb.Stage) bool { return s.GetName() != "" && sqlname.Equal(s.GetName(), name) }
	return jobspec.IsStageInputAlias(name) || jobspec.HasTable(c.Spec, name) ||
		slices.ContainsFunc(jobspec.FlattenedStages(c.Spec), isNamedStage)
}

// ensureFileTable returns the name of the table for r's files. It adds the table to the catalog if it is new.
func (c *Catalog) ensureFileTable(r *fileReadSpec) string {
	// The job's tables may map a path to another file, which is then read instead. For example, '/dev/stdin' maps
	// to the client's copy of the pipe.
	for i, path := range r.source.GetFiles() {
		r.source.Files[i] = cmp.Or(c.Spec.GetTables()[path], path)
	}

	for _, f := range c.fileTables {
		if proto.Equal(f.source, r.source) {
			return f.name
		}
	}

	name := r.tableName
	for n := 2; c.isInputTableOrStage(name) || len(FilterTablesByName(c.Tables, name)) > 0; n++ {
		name = fmt.Sprintf("%s #%d", r.tableName, n)
	}
	c.fileTables = append(c.fileTables, fileTable{name, r.source})
	c.addTable(name, r.source)
	return name
}

// addTable adds a table. Its options are merged in this order: the job's source options (only if the job has no input),
// the given options, and the table's entry in table_options.
func (c *Catalog) addTable(name string, specified *pb.Source) {
	merged := proto.CloneOf(specified)
	tableOptions := c.Spec.GetTableOptions()[name]
	proto.Merge(merged, tableOptions)
	if specified.GetTypes() != "" && tableOptions.GetTypes() != "" {
		merged.Types = specified.GetTypes() + ", " + tableOptions.GetTypes()
	}
	merged.Files = nil
	if c.Spec.TableOptions == nil {
		c.Spec.TableOptions = map[string]*pb.Source{}
	}
	c.Spec.TableOptions[name] = merged

	src := &pb.Source{}
	if !c.HasInput {
		proto.Merge(src, c.Spec.GetSource())
	}
	proto.Merge(src, merged)
	src.Files = specified.GetFiles()
	src.Folder = c.Spec.GetSource().GetFolder()
	c.Tables = append(c.Tables, &workpb.Table{Name: name, Source: src})
}

// checkTableOptionNames returns a problem for each entry of table_options that doesn't match a table.
func (c *Catalog) checkTableOptionNames() (faults jobspec.Faults) {
	var names []string
	for _, t := range c.Tables {
		names = append(names, t.GetName())
	}
	for _, name := range slices.Sorted(maps.Keys(c.Spec.GetTableOptions())) {
		if !slices.Contains(names, name) {
			faults = append(faults, jobspec.Fault{
				Path: "table_options." + name, Problem: "names no table",
				Meant: jobspec.DidYouMean(name, names, "use a table's name, or a file's path as the query has it"),
			})
		}
	}
	return faults
}

// FilterTablesByName returns the tables with the given names, in their original order.
func FilterTablesByName(tables []*workpb.Table, names ...string) []*workpb.Table {
	return slices.DeleteFunc(slices.Clone(tables), func(t *workpb.Table) bool {
		return !slices.ContainsFunc(names, func(name string) bool { return sqlname.Equal(name, t.GetName()) })
	})
}

// TableNamesReadBy returns the names of the tables that a query reads. The query must come from Spec, or be derived
// from such a query. An empty query reads no tables.
func (c *Catalog) TableNamesReadBy(ctx context.Context, sql string) (names []string, err error) {
	if sql == "" {
		return nil, nil
	}

	q, err := c.parseCached(ctx, sql)
	if err != nil {
		return nil, err
	}
	for _, r := range q.TableRefs {
		names = append(names, r.Name)
	}
	return names, nil
}

// NormalizeQuery returns the normalized text of one of the job's own queries; see sqlscript.Query.NormalizedText. In
// that text, the table named by source appears as `input`, and other files appear under their base names.
func (c *Catalog) NormalizeQuery(ctx context.Context, sql, source string) (string, error) {
	q, err := c.parseCached(ctx, sql)
	if err != nil {
		return "", err
	}
	return q.NormalizedText(func(r *sqlscript.TableRef) (names string) {
		if source != "" && c.tableNamesByRef[r] == source {
			return jobspec.SourceName
		}
		for _, t := range FilterTablesByName(c.Tables, c.tableNamesByRef[r]) {
			for _, file := range t.GetSource().GetFiles() {
				names += strconv.Quote(path.Base(location.WithoutQuery(file)))
			}
		}
		return names
	}), nil
}

// ReplaceTableWithInput rewrites a query of Spec to read `input` in place of the given table.
func (c *Catalog) ReplaceTableWithInput(ctx context.Context, sql, table string) (string, error) {
	q, err := c.parseCached(ctx, sql)
	if err != nil {
		return "", err
	}
	return q.ReplaceTableRefs(ctx, c.db, func(r *sqlscript.TableRef) string {
		if sqlname.Equal(r.Name, table) {
			return jobspec.SourceName
		}
		return ""
	})
}

// FirstStageTables returns the tables that the job's first stage reads. If the job has no input, one of them can serve
// as its source. The result is empty for a query such as SELECT 42.
func (c *Catalog) FirstStageTables(ctx context.Context) ([]*workpb.Table, error) {
	first := c.Spec.GetStages()[0]
	names, err := c.TableNamesReadBy(ctx, first.GetSql())
	if first.GetReads() != "" {
		names = []string{first.GetReads()}
	}

	readsSource := func(s *pb.Stage) bool { return jobspec.IsStageInputAlias(s.GetReads()) }
	tables := FilterTablesByName(c.Tables, names...)
	needsInput := slices.ContainsFunc(names, jobspec.IsStageInputAlias) ||
		len(tables) == 0 && slices.ContainsFunc(jobspec.FlattenedStages(c.Spec), readsSource)
	if needsInput {
		return nil, ErrNoInput
	}
	return tables, err
}
