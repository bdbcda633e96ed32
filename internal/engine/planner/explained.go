package planner

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
)

// explainRefusal adds to the error of a query over text what detection has found: why a column is
// missing, or why it is text.
func (b *builder) explainRefusal(ctx context.Context, query string, err error) error {
	refused, ok := errors.AsType[*derive.Refusal](err)
	if f := b.plan.GetFormat(); !ok || !b.flow.source || f != pb.Format_FORMAT_CSV && f != pb.Format_FORMAT_JSON {
		return err
	}
	starts, failed := b.starts(ctx)
	if failed != nil || len(starts) == 0 {
		return err
	}
	reason := ""
	switch message := refused.Message; {
	case strings.Contains(message, "Referenced column") && b.plan.GetFormat() == pb.Format_FORMAT_CSV:
		reason = b.explainHeader(starts[0])
	case strings.Contains(message, "Referenced column") && !b.seen:
		reason = "If only later records have this field, declare it, as in --types 'NAME VARCHAR'."
	case strings.Contains(message, "VARCHAR") || strings.Contains(message, "JSON"):
		reason = b.explainText(query, starts)
	}
	if reason == "" {
		return err
	}
	return processor.Fatal("%s\n\n%s", strings.TrimSpace(refused.Message), reason)
}

// explainHeader names the option that may be wrong if a CSV column is missing; "" if none is suspect.
func (p *planner) explainHeader(s fileStart) string {
	csv, name := p.plan.GetCsv(), p.nameOf(s.fragment)
	switch given := p.spec.GetSource().GetCsv(); {
	case !csv.GetHeader() && (given == nil || given.Header == nil):
		return fmt.Sprintf("The first line of %s was read as a record, so the columns have no names. If it is the header, use --csv-header; if it is a title, --csv-skip 1.", name)
	case len(p.plan.GetColumns()) == 1 && given.GetDelimiter() == "":
		return fmt.Sprintf("%s was read as one column. If it has more, use --csv-delimiter; if its header is further down, --csv-skip.", name)
	case csv.GetSkip() > given.GetSkip():
		return fmt.Sprintf("The header of %s was found after %s. If it is elsewhere, use --csv-skip.", name, plural(int64(csv.GetSkip()), "line"))
	}
	if _, bad := p.decode([]fileStart{s}, &pb.Column{Name: "filename"}); bad.reason != nil {
		return fmt.Sprintf("The header doesn't fit %s: %v. If the header is further down, use --csv-skip.", bad.place, bad.reason)
	}
	return ""
}

// explainText names a value that makes text of a column which the query names, and which has
// mostly numbers or times; "" if there is none.
func (p *planner) explainText(query string, starts []fileStart) string {
	for _, c := range p.plan.GetColumns() {
		named, err := regexp.Compile(`(?i)(^|\W)` + regexp.QuoteMeta(c.GetName()) + `(\W|$)`)
		if err != nil || c.GetType() != "VARCHAR" && c.GetType() != "JSON" || !c.GetGuessed() || !named.MatchString(query) {
			continue
		}
		for _, kind := range [][2]string{{"DOUBLE", "number"}, {"TIMESTAMP", "time"}} {
			name := api.SQLName(c.GetName())
			switch values, bad := p.decode(starts, &pb.Column{Name: c.GetName(), Type: kind[0]}); {
			case kind[1] == "number" && decimalComma().MatchString(bad.value) && p.plan.GetFormat() == pb.Format_FORMAT_CSV:
				return fmt.Sprintf("The column %q is text, because of the comma in %q: use --csv-decimal , or --csv-thousands , as needed.", c.GetName(), bad.value)
			case values+bad.misfits == 0 && !p.seen:
				return fmt.Sprintf("The column %q is text, because it is empty in the first records. Give its type, as in --types '%s DOUBLE'.", c.GetName(), name)
			case values == 0 || values < bad.misfits:
			case bad.misfits > 0:
				return fmt.Sprintf("The column %q is text, because %q in %s, is no %s: TRY_CAST(%s AS %s) makes NULL of such values.",
					c.GetName(), format.Excerpt([]byte(bad.value), shownBytes), bad.place, kind[1], name, kind[0])
			case kind[1] == "number" && p.plan.GetFormat() == pb.Format_FORMAT_CSV:
				return fmt.Sprintf("The column %q is text, to keep leading zeros, plus signs or very long numbers. To calculate with it, use --types '%s %s'.", c.GetName(), name, kind[0])
			}
		}
	}
	return ""
}

var decimalComma = sync.OnceValue(func() *regexp.Regexp { // compiling it would delay each start by a millisecond
	return regexp.MustCompile(`^-?[\d.]{1,30}(,\d{1,30}){1,9}(\.\d{1,30})?$`)
})

// flaws describes the bad records of the sample.
type flaws struct {
	misfits int    // values that don't fit their column
	value   string // the first of them
	place   string // of that value; without one, of the first bad record
	reason  error  // of the first bad record
}

// decode reads a column from the starts of files. It returns the number of its values, without
// NULLs, and the flaws.
func (p *planner) decode(starts []fileStart, column *pb.Column) (values int, bad flaws) {
	in := p.reader().Input(nil)
	dialect, err := format.DialectOf(in)
	decoder, failed := format.Request{Columns: []*pb.Column{column}}.Decoder(in)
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
				if bad.misfits == 0 && (isMisfit || bad.reason == nil) {
					line := 1 + bytes.Count(s.Text[:record.Offset], []byte{dialect.Newline()})
					bad.place, bad.reason = fmt.Sprintf("%s, line %d", p.nameOf(s.fragment), line), record.Err
				}
				if isMisfit {
					bad.misfits, bad.value = bad.misfits+1, cmp.Or(bad.value, misfits[0].Value)
				}
			}
		}
	}
	return values, bad
}
