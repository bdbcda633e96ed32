package planner

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"os"
	"regexp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream's sample may be a single line, and a service's first line is often no record at all, but a blank line or a
// message such as "starting up". This file keeps such lines from deciding the stream's format. The stream waits for a
// line that does decide it, and is then planned without the lines before that. It still reads them, so a message
// becomes a dead letter.
//
// Plain text is a format too, so it is passed over only if the job needs columns that plain text doesn't have.

// maxLinesBeforeHeader limits the search for the header of CSV, which infers a schema for each candidate.
const maxLinesBeforeHeader = 20

// sampleReading says how a stream's sample is to be read. The zero value reads it as a finite job would.
type sampleReading struct {
	// indecisiveText describes the sample if it doesn't show the format yet.
	indecisiveText string
	// records replaces the sample, unless it is nil.
	records []byte
	// isCSV overrides the detection of the format.
	isCSV bool
	// linesBeforeHeader is positive if the sample is CSV after that many lines.
	linesBeforeHeader int
}

// chooseSampleReading decides which lines of a sample show the stream's format.
func (p *planner) chooseSampleReading(ctx context.Context, listing *connector.Listing, start *StreamStart) sampleReading {
	src := p.spec.GetSource()
	named := cmp.Or(src.GetFormat(), source.FormatByExtension(start.SamplePath))
	isLines := named == pb.Format_FORMAT_LINES || src.GetRecordStart() != ""
	if isLines || listing.MessageSample != nil || source.FirstStepTakesRawBytes(p.spec) {
		return sampleReading{}
	}

	text := textreader.WithLineFeeds(bom.Trim(start.Sample))
	content := text[len(emptyLinesPattern.Find(text)):]
	isCSV := named == pb.Format_FORMAT_CSV || src.GetCsv() != nil
	guessed := source.DetectTextFormat(text, false)
	isJSON := !isCSV && cmp.Or(named, guessed) == pb.Format_FORMAT_JSON
	isTable := isCSV || cmp.Or(named, guessed) == pb.Format_FORMAT_CSV
	switch wholeBytes := lengthBeforeOpenQuote(text); {
	case len(content) == 0:
		return sampleReading{indecisiveText: "blank lines or empty objects"}
	case isTable && wholeBytes < len(text): // detection would conclude that the table has no quoting
		return sampleReading{isCSV: true, records: text[:wholeBytes]}
	case isCSV, !source.MayBeText(text), isJSON && beginsWithJSONValue(content):
		return sampleReading{}
	case !isJSON && p.hasNeededColumns(ctx, listing, start, sampleReading{}):
		return sampleReading{}
	}

	if records := jsonObjectLines(content); records != nil {
		return sampleReading{records: records}
	}
	if isJSON {
		return sampleReading{indecisiveText: "lines that are not JSON objects"}
	}
	if guessed == pb.Format_FORMAT_CSV { // a table that lacks the columns
		return sampleReading{}
	}
	return p.findHeaderAfterText(ctx, listing, start, text)
}

// emptyLinesPattern matches the blank lines and empty objects at the start of a text.
var emptyLinesPattern = regexp.MustCompile(`^(?:[ \t\r]*(?:\{[ \t]*\}[ \t\r]*)?(?:\n|$))*`)

// lengthBeforeOpenQuote returns the length of a sample of CSV without its last record, if that is not the first and ends
// inside a quoted field.
func lengthBeforeOpenQuote(text []byte) int {
	if !bytes.HasSuffix(text, []byte("\n")) { // the input has ended
		return len(text)
	}
	header, _, _ := bytes.Cut(bytes.TrimSpace(text), []byte("\n"))
	dialect := textreader.Dialect{
		Format: textreader.CSV, Delimiter: cmp.Or(source.MostFrequentDelimiter(header), ","), Quote: '"', MaxRecordBytes: int64(len(text)),
	}
	size, _ := dialect.CompleteRecords(text, false)
	return cmp.Or(size, len(text))
}

// beginsWithJSONValue reports whether a text's first lines are complete JSON.
func beginsWithJSONValue(text []byte) bool {
	decoder := json.NewDecoder(bytes.NewReader(text))
	if decoder.Decode(new(json.RawMessage)) != nil {
		first, _, _ := bytes.Cut(text, []byte("\n"))
		return textreader.IsJSONLine(first) // which also accepts NaN
	}
	rest, _, _ := bytes.Cut(text[decoder.InputOffset():], []byte("\n"))
	rest = bytes.TrimSpace(rest)
	return len(rest) == 0 || rest[0] == '{'
}

// jsonObjectLines returns the lines that are objects with fields. It leaves out indented ones, which may be nested values.
func jsonObjectLines(text []byte) (records []byte) {
	for line := range bytes.Lines(text) {
		if line[0] == '{' && bytes.ContainsRune(line, '"') && textreader.IsJSONLine(bytes.TrimSpace(line)) {
			records = append(records, line...)
		}
	}
	return records
}

// findHeaderAfterText looks for a CSV table below the plain text with which a sample begins.
func (p *planner) findHeaderAfterText(ctx context.Context, listing *connector.Listing, start *StreamStart, text []byte) sampleReading {
	for lines := 1; lines <= maxLinesBeforeHeader && len(text) > 0; lines++ {
		_, text, _ = bytes.Cut(text, []byte("\n"))
		if source.GuessTextFormat(text).Format != pb.Format_FORMAT_CSV {
			continue
		}
		if !p.spec.GetSource().GetStdin() { // later files may begin with other lines, so let the user decide
			return sampleReading{}
		}
		if reading := (sampleReading{isCSV: true, linesBeforeHeader: lines}); p.hasNeededColumns(ctx, listing, start, reading) {
			return reading
		}
	}
	return sampleReading{indecisiveText: "plain text"}
}

// applySampleReading changes the sample's file or the source's options, so that inference follows a reading.
func (p *planner) applySampleReading(start *StreamStart, reading sampleReading) error {
	if reading.isCSV {
		p.makeSpecMutable()
		p.spec.Source.Format = pb.Format_FORMAT_CSV
	}
	if reading.linesBeforeHeader > 0 {
		p.spec.Source.Csv = &pb.Csv{Skip: new(uint32(reading.linesBeforeHeader)), Header: new(true)}
	}
	if reading.records == nil {
		return nil
	}
	return os.WriteFile(start.SamplePath, reading.records, 0o600)
}

// inferTrial returns a copy of the planner that has inferred the source's columns from a sample. It returns no copy if only a
// program can read the sample.
func (p *planner) inferTrial(ctx context.Context, listing *connector.Listing, start *StreamStart, reading sampleReading) (*planner, error) {
	// Inference changes the plan and the source, so use copies.
	trial := *p
	trial.plan = &workpb.Plan{}
	trial.source = new(*p.source)
	defer func() { p.sqlEngine = trial.sqlEngine }()

	if err := trial.applySampleReading(start, reading); err != nil {
		return nil, err
	}
	if err := trial.inferFromStreamSample(ctx, listing, start.SamplePath, strings.Clone); err != nil {
		return nil, err
	}
	if trial.source.inferred.CheckParsable() != nil {
		return nil, nil
	}
	if _, err := trial.source.inferColumnTypes(ctx); err != nil {
		return nil, err
	}
	return &trial, nil
}

// missingNamePattern matches the errors for a column that a query or source.types names, and that the input lacks.
var missingNamePattern = regexp.MustCompile(unknownColumnPattern.String() +
	`|Referenced table|does not have a column named|side of join|list not found in FROM clause|there is no column`)

// hasNeededColumns reports whether a reading of the sample has the columns that the job's types and first queries name. It
// ignores other errors, because they recur when the stream is planned.
func (p *planner) hasNeededColumns(ctx context.Context, listing *connector.Listing, start *StreamStart, reading sampleReading) bool {
	stages := p.spec.GetStages()
	if stages[0].GetSql() == "" && p.spec.GetSource().GetTypes() == "" {
		return true
	}

	// Plan as for a pipe, because a stream over files assumes that later files have the columns in source.types.
	asPipe := *p
	asPipe.makeSpecMutable()
	asPipe.spec.Source.Files = nil
	trial, err := asPipe.inferTrial(ctx, listing, start, reading)
	p.sqlEngine = asPipe.sqlEngine
	if trial != nil && stages[0].GetSql() != "" {
		err = trial.bindFirstQueries(ctx)
		p.sqlEngine = trial.sqlEngine
	}
	return err == nil || !missingNamePattern.MatchString(err.Error())
}

// bindFirstQueries binds the chain of queries with which a job begins.
func (p *planner) bindFirstQueries(ctx context.Context) error {
	if err := p.ensureSQLEngine(ctx); err != nil {
		return err
	}
	if err := p.inferTableSchemas(ctx); err != nil {
		return err
	}

	table := p.sourceInputTable(p.source.columns)
	for _, stage := range p.spec.GetStages() {
		if stage.GetSql() == "" || len(stage.GetReads()) > 0 {
			break
		}
		table.IsStream = true
		split, err := sqlsplit.Split(ctx, p.sqlEngine, stage.GetSql(), table)
		if err != nil {
			return err
		}
		table = p.queryInputTable(split.ResultColumns)
	}
	return nil
}
