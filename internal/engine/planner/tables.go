package planner

import (
	"cmp"
	"context"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/sqlname"
)

// tableSampleBytes is the size of a table's sample. It covers most tables, because a table that is
// read whole can't skip bad records.
const tableSampleBytes = 16 << 20

// findTables lists the files of the tables that the job reads. In p.spec, it replaces the paths in
// queries with the names of their tables. A job without an input gets a table as its source.
func (p *planner) findTables(ctx context.Context) error {
	all := api.Tables(p.spec)
	for _, t := range all {
		if api.IsInputName(t.GetName()) {
			return processor.Fatal("a table can't be called %s, which is the job's input: give it another name", t.GetName())
		}
	}
	if len(all) == 0 {
		return nil
	}
	p.named = all[:len(p.spec.GetTables())]
	if !api.HasInput(p.spec) && len(all) > 1 {
		p.defaults = p.spec.GetSource()
	}
	p.spec = proto.CloneOf(p.spec)
	if !api.HasInput(p.spec) {
		if err := p.chooseSource(ctx, all); err != nil {
			return err
		}
	}
	var refs []api.TableRef
	for _, query := range api.Queries(p.spec) {
		*query = renameTables(*query, "")
		refs = append(refs, api.TableRefs(*query)...)
	}
	for _, s := range api.Stages(p.spec) {
		refs = append(refs, api.TableRef{Name: s.GetReads()})
	}
	p.tables = api.TablesIn(refs, all)
	return p.listTables(ctx, p.tables)
}

// renameTables returns a query that reads tables in place of files, and input in place of one table.
// Each reference keeps its alias.
func renameTables(query, asInput string) string {
	var renamed strings.Builder
	done := 0
	for _, ref := range api.TableRefs(query) {
		name := duckdb.QuoteName(ref.Name)
		if asInput != "" && sqlname.Equal(ref.Name, asInput) {
			name = "input"
		} else if ref.Path == "" {
			continue
		}
		if ref.Alias != "" {
			name += " AS " + duckdb.QuoteName(ref.Alias)
		}
		if !strings.HasSuffix(query[:ref.From], " ") { // a quote needs no space around it
			name = " " + name
		}
		if ref.To < len(query) && query[ref.To] > ' ' {
			name += " "
		}
		renamed.WriteString(query[done:ref.From] + name)
		done = ref.To
	}
	return renamed.String() + query[done:]
}

// listTables gives tables their fragments, unless they have them.
func (p *planner) listTables(ctx context.Context, tables []*pb.Table) error {
	for _, t := range tables {
		if t.GetFiles() != nil {
			continue
		}
		options := p.source
		options.Uploads = p.deps.Uploads.Table(t)
		fragments, err := source.List(ctx, t.GetSource(), options)
		if err != nil {
			return ofTable(t, err)
		}
		t.Files = &pb.Plan{Fragments: fragments, Encoding: t.GetSource().GetEncoding()}
		t.Reloads = p.spec.GetFollow() != nil
	}
	return nil
}

// chooseSource makes the largest table of the first stage the job's source.
func (p *planner) chooseSource(ctx context.Context, all []*pb.Table) (err error) {
	read := api.FirstTables(p.spec, all)
	if err := p.listTables(ctx, read); err != nil || len(read) == 0 {
		return err
	}
	t := slices.MaxFunc(read, func(a, b *pb.Table) int {
		return cmp.Compare(total(a.GetFiles().GetFragments()), total(b.GetFiles().GetFragments()))
	})
	first := p.spec.GetStages()[0]
	if first.Reads = ""; first.GetSql() != "" {
		first.Processor = &pb.Stage_Sql{Sql: renameTables(first.GetSql(), t.GetName())}
	}
	p.source.Uploads = p.deps.Uploads.Table(t)
	p.plan.Table = &pb.Table{Name: t.GetName(), Source: t.GetSource()}
	p.plan.Fragments, p.plan.Encoding = t.GetFiles().GetFragments(), t.GetSource().GetEncoding()
	t.Files = nil // a later query that reads the table gets fragments of its own
	return ofTable(t, p.useOptions(ctx, t, p.spec.GetTableOptions()[t.GetName()]))
}

// formatFlag matches the flags that messages suggest for reading files.
var formatFlag = regexp.MustCompile(`--(csv-|format|types|all-text|encoding|input-compression|union-by-name|max-record)`)

// ofTable makes an error name its table.
func ofTable(t *pb.Table, err error) error {
	return reword(failure(err), func(message string) string {
		if formatFlag.MatchString(message) {
			message += "\nFor a table, write such a flag as " + api.TableOption(t.GetName(), "FLAG=VALUE")
		}
		if strings.HasPrefix(message, t.GetName()+": ") {
			return message
		}
		return "the table " + t.GetName() + ": " + message
	})
}

// describeTable detects the format and the columns of a table as for a source, once.
func (p *planner) describeTable(ctx context.Context, t *pb.Table) error {
	if t.GetColumns() != nil {
		return nil
	}
	files := &planner{
		spec: &pb.JobSpec{TimeZone: p.spec.GetTimeZone()}, plan: t.GetFiles(), deps: p.deps, queries: p.queries,
		widenings: p.widenings, tableName: t.GetName(), defaults: p.defaults, sample: tableSampleBytes, pins: pins{temp: p.deps.TempDir},
		source: source.Options{Roots: p.deps.Roots, Uploads: p.deps.Uploads.Table(t), Threads: p.deps.Threads, Note: func(note string) {
			if !strings.HasPrefix(note, api.GuessNotePrefix) { // its flag names the table
				note, _, _ = strings.Cut(note, " (--") // that flag is the input's
				note += " (the table " + t.GetName() + ")"
			}
			p.plan.Notes = append(p.plan.Notes, note)
		}},
	}
	defer files.source.Uploads.Close()
	defer files.pins.close()
	if err := files.useOptions(ctx, t, p.spec.GetTableOptions()[t.GetName()]); err != nil {
		return err
	}
	if err := cmp.Or(files.readSource(ctx), ctx.Err()); err != nil {
		return err
	}
	if files.sniffed.Packed != nil {
		return files.sniffed.Packed
	}
	if err := files.typeColumns(ctx); err != nil {
		return files.pins.restorePaths(err)
	}
	t.Columns, p.described[t] = files.columns, files
	return nil
}

// useOptions sets the spec's source to a table's, whose fragments are in the plan. It leaves out the
// job's defaults that can only be meant for other tables. Own are the table's own options.
func (p *planner) useOptions(ctx context.Context, t *pb.Table, own *pb.Source) (err error) {
	src, fragments := proto.CloneOf(t.GetSource()), p.plan.GetFragments()
	first := fragments[max(slices.IndexFunc(fragments, func(f *pb.Fragment) bool { return f.GetSizeBytes() > 0 }), 0)]
	shown := source.FormatCalled(first.GetPath())
	if shown > pb.Format_FORMAT_LINES && src.GetFormat() == p.defaults.GetFormat() {
		src.Format = own.GetFormat()
	}
	if p.defaults != nil && cmp.Or(src.GetFormat(), shown) == pb.Format_FORMAT_UNSPECIFIED {
		shown, err = p.formatOfContent(ctx, src, proto.CloneOf(first))
	}
	if f := cmp.Or(src.GetFormat(), shown); p.defaults != nil && f > pb.Format_FORMAT_CSV {
		src.Csv, src.RecordStart = own.GetCsv(), own.GetRecordStart()
		if f > pb.Format_FORMAT_JSON {
			src.Types, src.Encoding, src.Compression = own.GetTypes(), own.GetEncoding(), own.GetCompression()
			src.AllText = own.GetAllText()
		}
	}
	p.spec.Source = src
	return err
}

// formatOfContent returns the format of a table's file whose name shows none, such as a pipe.
func (p *planner) formatOfContent(ctx context.Context, src *pb.Source, f *pb.Fragment) (pb.Format, error) {
	plain := &pb.Source{Files: src.GetFiles(), Compression: src.GetCompression(), Encoding: src.GetEncoding(), MaxRecordBytes: src.MaxRecordBytes}
	quiet := p.source
	quiet.Note = nil
	sniffed, err := source.Sniff(ctx, plain, []*pb.Fragment{f}, quiet)
	if err != nil {
		return 0, err
	}
	return sniffed.Format, nil
}
