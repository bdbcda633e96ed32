package planner

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// missesColumn matches DuckDB's errors for a name, or a pattern in COLUMNS(…), that no column has.
var missesColumn = regexp.MustCompile(`Referenced column|No matching columns found`)

// explainRefusal extends the error of a query over text with what format detection has found. The added text
// explains why a column is missing, or why a column's type is text.
func (b *builder) explainRefusal(ctx context.Context, query string, err error) error {
	refused, ok := errors.AsType[*derive.Refusal](err)
	if !ok {
		return err
	}
	reason := ""
	switch message := refused.Message; {
	case missesColumn.MatchString(message) && b.flow.source:
		reason = b.explainMissing(ctx)
	case strings.Contains(message, "VARCHAR") || strings.Contains(message, "JSON"):
		reason = b.explainText(ctx, query)
		for _, t := range b.tables {
			if files := b.described[t]; files != nil && reason == "" {
				reason = files.explainTableText(ctx, t, query)
			}
		}
	}
	if reason == "" {
		return err
	}
	return processor.Fatal("%s\n\n%s", strings.TrimSpace(refused.Message), reason)
}

// textSample reads the sample of CSV or JSON again. It returns nil for other formats, and after a failure.
func (p *planner) textSample(ctx context.Context) []fileStart {
	if formats.Of(p.plan.GetFormat()).Types != formats.Guessed {
		return nil
	}
	starts, _ := p.starts(ctx)
	return starts
}

// explainMissing returns a hint about an option that may be wrong, for a query that uses a missing column. It
// returns "" if no option is suspect.
func (p *planner) explainMissing(ctx context.Context) string {
	switch starts := p.textSample(ctx); {
	case len(starts) == 0:
	case len(p.spec.GetSource().GetLists()) > 0:
		return `The lists after ::: are the columns "1", "2" and so on.`
	case p.plan.GetFormat() == pb.Format_FORMAT_CSV:
		return p.explainHeader(starts[0])
	case !p.seen:
		return "If only later records have this field, declare it, as in --types 'NAME VARCHAR'."
	}
	return ""
}

// explainHeader is the part of explainMissing that checks a CSV file's header and delimiter. It returns "" if no
// option is suspect.
func (p *planner) explainHeader(s fileStart) string {
	csv := p.plan.GetCsv()
	name := p.nameOf(s.fragment)
	switch given := p.spec.GetSource().GetCsv(); {
	case !csv.GetHeader() && (given == nil || given.Header == nil):
		reason := fmt.Sprintf("The first line of %s was read as a record, so the columns have no names. If it is the header, use --csv-header; if it is a title, --csv-skip 1.", name)
		if first, _, _ := bytes.Cut(s.Text, []byte("\n")); csv.GetDelimiter() == "," && !bytes.Contains(first, []byte(",")) {
			reason += " One column of numbers with commas needs --csv-decimal ',' or --csv-thousands ','."
		}
		return reason
	case len(p.plan.GetColumns()) == 1 && given.GetDelimiter() == "":
		return fmt.Sprintf("%s was read as one column. If it has more, use --csv-delimiter; if its header is further down, --csv-skip.", name)
	case csv.GetSkip() > given.GetSkip():
		return fmt.Sprintf("The header of %s was found after %s. If it is elsewhere, use --csv-skip.", name, plural(int64(csv.GetSkip()), "line"))
	}
	if _, bad := p.decode([]fileStart{s}, &workpb.Column{Name: "filename"}); bad.reason != nil {
		return fmt.Sprintf("The header doesn't fit %s: %v. If the header is further down, use --csv-skip.", bad.place, bad.reason)
	}
	return ""
}

// explainTableText is like explainText, but for the planner of a side table. It reopens the table's uploads, which
// were already closed.
func (p *planner) explainTableText(ctx context.Context, t *workpb.Table, query string) string {
	p.source.Uploads = p.deps.Uploads.Table(t)
	defer p.source.Uploads.Close()
	return p.explainText(ctx, query)
}

// explainText looks for a text column that the query uses, and whose values are mostly numbers or times. It
// returns an explanation of why that column is text, or "" if there is no such column.
func (p *planner) explainText(ctx context.Context, query string) string {
	starts := p.textSample(ctx)
	for _, c := range p.plan.GetColumns() {
		named, err := regexp.Compile(`(?i)(^|\W)(columns\s*\(|` + regexp.QuoteMeta(c.GetName()) + `(\W|$))`)
		isText := c.GetGuessed() && (c.GetType() == "VARCHAR" || c.GetType() == "JSON")
		if err != nil || len(starts) == 0 || !isText || !named.MatchString(query) {
			continue
		}
		if reason := cmp.Or(p.whyNot(c, starts, "DOUBLE", "number"), p.whyNot(c, starts, "TIMESTAMP", "time")); reason != "" {
			// Add no final period, which could be mistaken for part of a flag's value.
			return fmt.Sprintf("The column %q is text, %s", c.GetName(), reason)
		}
	}
	return ""
}

// whyNot explains why a text column was not detected as the given type. It returns "" if few of the column's
// values would fit that type.
func (p *planner) whyNot(c *workpb.Column, starts []fileStart, typ, noun string) string {
	values, bad := p.decode(starts, &workpb.Column{Name: c.GetName(), Type: typ})
	isCSV := p.plan.GetFormat() == pb.Format_FORMAT_CSV
	flags := ""
	explained := 0
	if isCSV {
		flags, explained = format.CSVAdvice(p.flagTable(), bad.misfits...)
	}
	others := len(bad.misfits) - explained
	switch {
	case values+len(bad.misfits) == 0 && !p.seen:
		return "because it is empty in the first records. Give its type, as in " + p.typeFlag(c, typ)
	case noun == "time" && explained > 0 && values+explained < others && mayBeTimes(bad.misfits):
		return "and some of its values are no times: use " + flags
	case values+explained == 0 || values+explained < others:
		return ""
	case len(bad.misfits) > 0:
		advice := fmt.Sprintf("TRY_CAST(%s AS %s) makes NULL of such values", jobspec.SQLName(c.GetName()), typ)
		switch {
		case others == 0:
			advice = "use " + flags
		case explained > 0:
			advice += "; for some of them, use " + flags
		case isCSV && len(bad.misfits[0]) <= shownBytes:
			advice += ", and so does " + p.flag("csv-null", bad.misfits[0])
		}
		return fmt.Sprintf("because %q in %s, is no %s: %s", format.Excerpt([]byte(bad.misfits[0]), shownBytes), bad.place, noun, advice)
	}
	if found := p.detected[c]; found != nil && found.Ambiguity.Has != "" {
		return "because it has " + found.Ambiguity.Has + ". To calculate with it, use " + p.typeFlag(c, found.Ambiguity.Other)
	} else if isCSV || c.GetType() == "JSON" {
		return "because " + typ + " would change how some of its values are written. To calculate with it, use " + p.typeFlag(c, typ)
	}
	return ""
}

// mayBeTimes reports whether all values begin with a digit or mean NULL. A declared TIMESTAMP accepts only ISO
// 8601, so times in other formats show up as values that don't fit.
func mayBeTimes(values []string) bool {
	return !slices.ContainsFunc(values, func(value string) bool { return value[0]-'0' > 9 && !reader.MeansNull(value) })
}

// flaws describes the bad records of the sample.
type flaws struct {
	misfits []string // the values that don't fit their column's type
	place   string   // the location of the first such value, or else of the first bad record
	reason  error    // why the first bad record is bad
}

// decode reads one column from the sampled starts of files. It returns the number of non-NULL values, and a
// description of the bad records.
func (p *planner) decode(starts []fileStart, column *workpb.Column) (values int, bad flaws) {
	in := p.reader().Input(nil)
	dialect, err := format.DialectOf(in)
	decoder, failed := format.Request{Columns: []*workpb.Column{column}}.Decoder(in)
	if err != nil || failed != nil || in.Documents {
		return 0, bad
	}
	for _, s := range starts {
		file := &reader.File{}
		if n := p.plan.GetFragments()[s.fragment].GetHeader(); n > 0 {
			file.Fields = p.plan.GetHeaders()[n-1].GetNames()
		}
		for block := dialect.Records(s.Sample); len(block.Text) > 0; {
			block = decoder.Add(block, file)
			batch := decoder.Take()
			values += batch.Column(0).Len() - batch.Column(0).NullN()
			for _, record := range batch.Bad {
				misfits, isMisfit := errors.AsType[reader.Misfits](record.Err)
				if bad.misfits == nil && (isMisfit || bad.reason == nil) {
					line := 1 + bytes.Count(s.Text[:record.Offset], []byte{dialect.Newline()})
					bad.place = fmt.Sprintf("%s, line %d", p.nameOf(s.fragment), line)
					bad.reason = record.Err
				}
				if isMisfit {
					bad.misfits = append(bad.misfits, misfits[0].Value)
				}
			}
		}
	}
	return values, bad
}
