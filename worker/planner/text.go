package planner

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/sql"
	"github.com/millrace/millrace/worker/source"
)

const (
	// sampleFiles is how many files have a say in how the text of all is written.
	sampleFiles = 64
	// mostSampled is how many may have it where all of them are no larger than the
	// sample: none is left out then.
	mostSampled = 1024
)

// sniffing is what DuckDB is told of text before it looks at it.
func (p *planner) sniffing(csv *pb.Csv) sql.Sniffing {
	return sql.Sniffing{
		Csv: csv, MaxRecordBytes: source.MaxRecordBytes(p.spec.GetSource()),
		SkipBad: !api.MaxBadOf(p.spec).None(),
	}
}

// readCSV finds how CSV files are written, and their columns. Where that can't be
// found, programs may still read them: the fault waits until columns are asked for.
func (p *planner) readCSV(ctx context.Context) error {
	starts, err := p.starts(ctx)
	if err != nil {
		return err
	}
	slices.SortStableFunc(starts, func(a, b started) int { return p.headerOnly(a) - p.headerOnly(b) })
	p.plan.Csv = format.Written()
	if len(starts) == 0 {
		p.plan.Columns = []*pb.Column{{Name: "column0", Type: "VARCHAR"}}
		p.plan.Notes = append(p.plan.Notes, "no file has a line: the input is an empty table with the column column0")
		return nil
	}
	if !duckdb.Built {
		return p.plainCSV(starts)
	}
	if err := p.sniffCSV(ctx, starts); err != nil {
		p.textFault = p.queries.Misread(ctx, p.texts(starts), pb.Format_FORMAT_CSV, err)
		for _, f := range p.plan.GetFragments() {
			f.Whole = true
		}
		return nil
	}
	if !format.Regular(p.plan.GetCsv()) {
		for _, f := range p.plan.GetFragments() {
			f.Whole = true
		}
	}
	if p.plan.GetCsv().GetHeader() {
		return p.compareHeaders(ctx, starts[0])
	}
	return nil
}

// started is the start of a fragment's text.
type started struct {
	fragment int
	source.Start
}

// starts reads the starts of some files that hold something.
func (p *planner) starts(ctx context.Context) ([]started, error) {
	fragments := p.plan.GetFragments()
	most := sampleFiles
	if total(fragments) <= sampleBytes {
		most = mostSampled
	}
	picked := source.Spread(fragments, most)
	p.seen = len(picked) == len(fragments)
	var starts []started
	for _, i := range picked {
		start, err := source.ReadStart(ctx, p.spec.GetSource(), fragments[i], sampleBytes/int64(len(picked)), p.source)
		if err != nil {
			return nil, err
		}
		p.seen = p.seen && start.Whole
		if len(bytes.TrimSpace(start.Text)) > 0 {
			starts = append(starts, started{i, start})
		}
	}
	return starts, nil
}

// headerOnly is 1 for a text of one line, but for those that the job says are skipped.
func (p *planner) headerOnly(s started) int {
	if bytes.Count(bytes.TrimSpace(s.Text), []byte("\n")) <= int(p.spec.GetSource().GetCsv().GetSkip()) {
		return 1
	}
	return 0
}

// sniffCSV asks DuckDB about the first file, and then about the texts of all that
// begin as it does, for types that fit all.
func (p *planner) sniffCSV(ctx context.Context, starts []started) error {
	engine, err := p.engine(ctx)
	if err != nil {
		return err
	}
	given := p.spec.GetSource().GetCsv()
	leader := starts[0].Text
	p.plan.Csv, p.plan.Columns, err = engine.SniffCSV(ctx, leader, p.sniffing(given))
	if err != nil {
		return p.named(err, starts[0].fragment)
	}
	if len(starts) == 1 {
		return nil
	}
	p.delimit(ctx, starts)
	csv, columns, err := engine.SniffCSV(ctx, p.joined(starts), p.sniffing(p.found()))
	if err == nil && len(columns) == len(p.plan.GetColumns()) {
		p.plan.Csv, p.plan.Columns = csv, columns
	}
	return nil
}

// delimit takes the delimiter from the first file that shows one, where the leader has
// a single column and doesn't: files that are united by name may have more.
func (p *planner) delimit(ctx context.Context, starts []started) {
	src, leader, lines := p.spec.GetSource(), starts[0], p.sniffed.FirstLines
	if !src.GetUnionByName() || len(p.plan.GetColumns()) > 1 || src.GetCsv() != nil && src.GetCsv().Delimiter != nil {
		return
	}
	for _, s := range starts[1:] {
		if line := lines[s.fragment]; line != "" && line == lines[leader.fragment] {
			continue
		}
		csv, columns, err := p.queries.SniffCSV(ctx, s.Text, p.sniffing(src.GetCsv()))
		if err == nil && len(columns) > 1 && !bytes.Contains(leader.Text, []byte(csv.GetDelimiter())) {
			p.plan.Csv.Delimiter = csv.Delimiter
			return
		}
	}
}

// found is the dialect that was found, for another look at types: how dates and
// times are written may be another for more of them.
func (p *planner) found() *pb.Csv {
	csv, given := proto.CloneOf(p.plan.GetCsv()), p.spec.GetSource().GetCsv()
	csv.NewLine, csv.DateFormat, csv.TimestampFormat = nil, nil, nil
	if given != nil {
		csv.DateFormat, csv.TimestampFormat = given.DateFormat, given.TimestampFormat
	}
	if csv.GetQuote() == "" && (given == nil || given.Quote == nil) { // there was none, which says nothing of others
		csv.Quote, csv.Escape = nil, nil
	}
	return csv
}

// joined is the text of several files as if it were one.
func (p *planner) joined(starts []started) []byte {
	dialect := format.NewDialect(p.plan.GetCsv())
	header, _ := headed(p.plan.GetCsv(), starts[0].Text)
	names := dialect.Names(header)
	var all []byte
	for i, s := range starts {
		text := s.Text
		if i > 0 {
			own, records := headed(p.plan.GetCsv(), text)
			if !slices.Equal(dialect.Names(own), names) {
				continue
			}
			text = records
		}
		all = append(all, text...)
		if len(all) > 0 && all[len(all)-1] != '\n' {
			all = append(all, '\n')
		}
	}
	return all
}

// headed cuts a CSV text, without what is skipped, into its header and its records.
func headed(csv *pb.Csv, text []byte) (header, records []byte) {
	dialect := format.NewDialect(csv)
	record := func() []byte {
		end := dialect.RecordEnd(text)
		if end < 0 {
			end = len(text)
		}
		first := text[:end]
		text = text[end:]
		return first
	}
	for range csv.GetSkip() {
		record()
	}
	if csv.GetHeader() {
		header = bytes.TrimRight(record(), "\r\n")
	}
	return header, text
}

// named is a failure with the name of the file that it is about.
func (p *planner) named(err error, fragment int) error {
	path := p.plan.GetFragments()[fragment].GetPath()
	switch text := strings.ReplaceAll(err.Error(), `"the text"`, strconv.Quote(path)); {
	case path == "":
		return err
	case text != err.Error():
		return processor.Fatal("%s", text)
	}
	return processor.Fatal("%s: %v", path, err)
}

// compareHeaders sees to it that all files have the columns of the first, or unites
// them by name.
func (p *planner) compareHeaders(ctx context.Context, leader started) error {
	first, err := p.headerLine(ctx, leader.fragment)
	if err != nil {
		return err
	}
	known := map[string]uint32{first: 0}
	var tables [][]*pb.Column // of each header
	var more [][]*pb.Column   // of other files that have one of them
	for i, f := range p.plan.GetFragments() {
		line, err := p.headerLine(ctx, i)
		if err != nil {
			return err
		}
		if number, ok := known[line]; ok && line != "" || f.GetSizeBytes() == 0 {
			f.Header = number
			if number > 0 && f.GetSizeBytes() > 0 && len(more) < sampleFiles {
				columns, err := p.header(ctx, i)
				if err != nil {
					return err
				}
				more = append(more, columns)
			}
			continue
		}
		columns, err := p.header(ctx, i)
		if err == nil && columns != nil {
			f.Header, err = p.place(f, columns, leader.fragment)
		}
		if err != nil {
			return err
		}
		if known[line] = f.Header; f.Header > 0 {
			tables = append(tables, columns)
		}
	}
	if len(tables) == 0 {
		return nil
	}
	p.seen = false // of some headers there was one file
	return p.unite(ctx, append(tables, p.plan.GetColumns()), more)
}

// headerLine is the line that names a file's columns; empty where nobody knows it
// without another look at the file.
func (p *planner) headerLine(ctx context.Context, fragment int) (string, error) {
	if p.plan.GetCsv().GetSkip() == 0 {
		return p.sniffed.FirstLines[fragment], nil
	}
	start, err := source.ReadStart(ctx, p.spec.GetSource(), p.plan.GetFragments()[fragment], sampleBytes/sampleFiles, p.source)
	header, _ := headed(p.plan.GetCsv(), start.Text)
	return string(header), err
}

// unite makes the columns of tables, of which each header has one and the last is
// that of all other files, those of the plan; in the order of the files. Those of more files
// have the same columns, and may have other types.
func (p *planner) unite(ctx context.Context, tables, more [][]*pb.Column) (err error) {
	p.plan.Headers = append(p.plan.Headers, &pb.Header{Names: format.NamesOf(p.plan.GetColumns())})
	var ordered [][]*pb.Column
	for _, f := range p.plan.GetFragments() {
		if f.GetHeader() == 0 {
			f.Header = uint32(len(tables))
		}
		if t := &tables[f.GetHeader()-1]; *t != nil && f.GetSizeBytes() > 0 {
			ordered, *t = append(ordered, *t), nil
		}
	}
	ordered = append(ordered, more...)
	loosen(ordered)
	p.plan.Columns, err = p.queries.Unite(ctx, ordered)
	return err
}

// loosen makes a column text that holds truth values in some files and others elsewhere:
// a written "true" is no number, though the value true can be made one.
func loosen(tables [][]*pb.Column) {
	types := map[string]string{} // by the names in lower case
	for _, c := range slices.Concat(tables...) {
		name, t := strings.ToLower(c.GetName()), c.GetType()
		switch known := types[name]; {
		case t == sql.NoType:
		case known == "":
			types[name] = t
		case known != t && (known == "BOOLEAN" || t == "BOOLEAN"):
			types[name] = "VARCHAR"
		}
	}
	for _, c := range slices.Concat(tables...) {
		if types[strings.ToLower(c.GetName())] == "VARCHAR" {
			c.Type = "VARCHAR"
		}
	}
}

// header is the columns of a file that begins in a way of its own; nil for one that
// is empty.
func (p *planner) header(ctx context.Context, fragment int) ([]*pb.Column, error) {
	start, err := source.ReadStart(ctx, p.spec.GetSource(), p.plan.GetFragments()[fragment], sampleBytes/sampleFiles, p.source)
	if err != nil || len(bytes.TrimSpace(start.Text)) == 0 {
		return nil, err
	}
	csv, columns, err := p.queries.SniffCSV(ctx, start.Text, p.sniffing(p.found()))
	if err != nil {
		return nil, p.named(err, fragment)
	}
	if err := p.sameDialect(ctx, fragment, start.Text, csv, columns); err != nil {
		return nil, err
	}
	known := p.plan.GetCsv() // the first file may have no times
	if known.DateFormat == nil {
		known.DateFormat = csv.DateFormat
	}
	if known.TimestampFormat == nil {
		known.TimestampFormat = csv.TimestampFormat
	}
	if _, records := headed(csv, start.Text); len(bytes.TrimSpace(records)) == 0 {
		for _, c := range columns {
			c.Type = sql.NoType
		}
	}
	return columns, nil
}

// sameDialect refuses a file that is written otherwise than the first, in a way that
// each file can't have for itself.
func (p *planner) sameDialect(ctx context.Context, fragment int, text []byte, csv *pb.Csv, columns []*pb.Column) error {
	known, given, what := p.plan.GetCsv(), p.spec.GetSource().GetCsv(), ""
	if csv.GetNewLine() != known.GetNewLine() {
		what = "its lines end in a carriage return alone, or those of others do"
	} else if source.Difference(format.NamesOf(p.plan.GetColumns()), format.NamesOf(columns)) != "" {
		own, found, err := p.queries.SniffCSV(ctx, text, p.sniffing(given))
		switch {
		case err != nil || len(found) < 2:
		case own.GetDelimiter() != known.GetDelimiter():
			what = fmt.Sprintf("%q is between its fields, and %q in others", own.GetDelimiter(), known.GetDelimiter())
		case own.GetSkip() != known.GetSkip():
			what = fmt.Sprintf("its header stands behind %s, and %d in others", plural(int64(own.GetSkip()), "line"), known.GetSkip())
		}
	}
	if what == "" {
		return nil
	}
	return p.named(processor.Fatal("it is written otherwise than the other files: %s. Read such files in jobs of their own", what), fragment)
}

// place is the number of a file's header in the plan: 0 when it is the plan's
// columns. Others are refused, unless files are united by name.
func (p *planner) place(f *pb.Fragment, columns []*pb.Column, leader int) (uint32, error) {
	difference := source.Difference(format.NamesOf(p.plan.GetColumns()), format.NamesOf(columns))
	switch {
	case difference == "":
		return 0, nil
	case !p.spec.GetSource().GetUnionByName():
		first := p.plan.GetFragments()[leader].GetPath()
		return 0, &source.Problem{Kind: source.Conflict, Path: first, Other: f.GetPath(), Text: fmt.Sprintf(
			"has other columns than %s: %s (--union-by-name unites them; --csv-header=false if their first lines are records)", f.GetPath(), difference)}
	}
	p.plan.Headers = append(p.plan.Headers, &pb.Header{Names: format.NamesOf(columns)})
	return uint32(len(p.plan.GetHeaders())), nil
}

// readJSON finds the columns of JSON files.
func (p *planner) readJSON(ctx context.Context) (err error) {
	engine, err := p.engine(ctx)
	if err != nil {
		return err
	}
	starts, err := p.starts(ctx)
	if err != nil {
		return err
	}
	if len(starts) == 0 {
		p.plan.Columns = []*pb.Column{{Name: "json", Type: "JSON"}}
		return nil
	}
	if p.plan.GetDocuments() {
		return p.readDocuments(ctx, engine, starts)
	}
	var text []byte
	for _, s := range starts {
		text = append(append(text, s.Text...), '\n')
	}
	p.plan.Csv, p.plan.Columns, err = engine.SniffJSON(ctx, text, false, p.sniffing(nil))
	return engine.Misread(ctx, p.texts(starts), pb.Format_FORMAT_JSON, err)
}

// readDocuments finds the columns of JSON files that are not an object a line.
func (p *planner) readDocuments(ctx context.Context, engine *sql.Planner, starts []started) (err error) {
	if len(starts) == 1 && starts[0].Whole {
		if p.plan.Csv, p.plan.Columns, err = engine.SniffJSON(ctx, starts[0].Text, true, p.sniffing(nil)); err != nil {
			return p.named(err, starts[0].fragment)
		}
		return nil
	}
	for _, s := range starts {
		if f := p.plan.GetFragments()[s.fragment]; f.GetCompression() > pb.Compression_COMPRESSION_NONE {
			return processor.Fatal("%s is compressed JSON that is not an object a line: decompress it, or make lines of it (jq -c '.[]')", f.GetPath())
		}
	}
	var paths []string
	for _, s := range starts {
		paths = append(paths, p.plan.GetFragments()[s.fragment].GetPath())
	}
	if paths, err = p.opened(paths); err == nil {
		p.plan.Csv, p.plan.Columns, err = engine.SniffJSONFiles(ctx, paths, p.seen, p.sniffing(nil))
	}
	return err
}

// plainCSV is what a build without DuckDB knows: the first line names the columns,
// which are text.
func (p *planner) plainCSV(starts []started) error {
	header := true
	p.plan.Csv.Header = &header
	line, _, _ := strings.Cut(string(starts[0].Text), "\n")
	for _, name := range strings.Split(strings.TrimSuffix(line, "\r"), ",") {
		p.plan.Columns = append(p.plan.Columns, &pb.Column{Name: strings.Trim(name, `" `), Type: "VARCHAR"})
	}
	return nil
}
