package planner

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Increment is the part of a source that one job of an incremental run reads.
type Increment struct {
	// Table names the table that is the source of a job without an input.
	Table string
	// Files replace the source's listing.
	Files []*workpb.Fragment
	// Folders count for the common folder in the names of output files, beside those of Files.
	Folders []string
	// Earlier has only the columns that earlier jobs have found, and their CSV options. A few new files often
	// show less than all files would: a field may be absent, or all prices may be whole numbers.
	Earlier *workpb.Plan
	// Guessed gets the value of Earlier for the next job. It may be nil.
	Guessed func(context.Context, *workpb.Plan) error
}

// fragments returns a copy of the files, for the planner to complete.
func (n *Increment) fragments() []*workpb.Fragment {
	return proto.CloneOf(&workpb.Plan{Fragments: n.Files}).GetFragments()
}

// folders returns nil for a nil Increment.
func (n *Increment) folders() []string {
	if n == nil {
		return nil
	}
	return slices.Clip(n.Folders)
}

// checkEarlierHeader refuses a guess about the header that differs from that of earlier jobs. One of the two
// guesses would lose a record, or add one.
func (f *csvFiles) checkEarlierHeader() error {
	if f.increment == nil || f.given.HasHeader {
		return nil
	}
	if earlier := f.increment.Earlier.GetCsv(); earlier == nil || earlier.GetHeader() == f.table.Header {
		return nil
	}
	first := "record"
	if f.table.Header {
		first = "header"
	}
	return processor.Fatal("%s seems to begin with a %s, unlike the files of earlier runs: add --csv-header=%t if it is like them, or else --csv-header=%t",
		f.nameOf(f.starts[f.table.Leader].fragment), first, !f.table.Header, f.table.Header)
}

// unitesWithEarlier reports whether CSV files get the columns of earlier jobs, by their names.
func (p *planner) unitesWithEarlier() bool {
	byName := p.spec.GetSource().GetUnionByName() && p.plan.GetCsv().GetHeader()
	return byName && p.increment != nil && p.increment.Earlier.GetCsv().GetHeader()
}

// inheritColumns widens the guessed columns of text by those of earlier jobs. JSON also gets their fields,
// in their order, and so does CSV that has no line or is united by name.
func (p *planner) inheritColumns() {
	if p.increment == nil {
		return
	}
	var inherited []*workpb.Column
	for _, earlier := range p.increment.Earlier.GetColumns() {
		switch c := format.Find(p.plan.GetColumns(), earlier.GetName()); {
		case !earlier.GetGuessed(): // it is a folder's, or a shape's
		case c == nil:
			inherited = append(inherited, proto.CloneOf(earlier))
		case c.GetGuessed():
			p.inheritType(c, earlier)
			inherited = append(inherited, c)
		}
	}
	switch f := p.plan.GetFormat(); {
	case len(inherited) == 0:
	case f == pb.Format_FORMAT_CSV && len(p.detected) == 0:
		p.plan.Columns = inherited
	case f == pb.Format_FORMAT_JSON, p.unitesWithEarlier():
		added := slices.DeleteFunc(p.plan.Columns, func(c *workpb.Column) bool { return slices.Contains(inherited, c) })
		p.plan.Columns = append(inherited, added...)
	}
}

// inheritType gives a column a type that also holds the values of earlier jobs.
func (p *planner) inheritType(c, earlier *workpb.Column) {
	switch detected := p.detected[c]; {
	case earlier.GetEmpty():
	case detected.Empty:
		c.Type, c.TimeFormat, c.OrderGuessed = earlier.GetType(), earlier.TimeFormat, earlier.GetOrderGuessed()
		c.Empty, detected.Empty = false, false
	default:
		if c.GetOrderGuessed() && reader.OtherOrder(c.GetTimeFormat()) == earlier.GetTimeFormat() {
			c.TimeFormat = earlier.TimeFormat
		}
		if c.GetTimeFormat() == earlier.GetTimeFormat() {
			c.OrderGuessed = c.GetOrderGuessed() && earlier.GetOrderGuessed()
		}
		if c.Type = unitedType(earlier.GetType(), c.GetType()); c.GetType() == "VARCHAR" {
			c.TimeFormat, c.OrderGuessed = nil, false
		}
	}
}

// earlierShape returns the columns that earlier jobs have found in Parquet or Arrow files.
func (p *planner) earlierShape() (columns []*workpb.Column) {
	if p.increment == nil {
		return nil
	}
	for _, c := range p.increment.Earlier.GetColumns() {
		if !c.GetGuessed() && (format.Find(p.plan.GetColumns(), c.GetName()) != nil || !p.fromFolders(c.GetName())) {
			columns = append(columns, &workpb.Column{Name: c.GetName(), Type: c.GetType(), Empty: c.GetEmpty()})
		}
	}
	return columns
}

// inheritShape unites the columns of Parquet or Arrow files with those of earlier jobs, which come first.
func (p *planner) inheritShape(ctx context.Context, earlier []*workpb.Column) error {
	own := p.plan.GetColumns()
	var united []*workpb.Column
	for _, had := range earlier {
		typ := had.GetType()
		switch c := format.Find(own, had.GetName()); {
		case c == nil, c.GetType() == typ, p.isUntyped(c):
		case had.GetEmpty():
			typ = c.GetType()
		default:
			both, err := p.queries.Unite(ctx, [][]*workpb.Column{{had}, {c}})
			if err != nil {
				return err
			}
			typ = both[0].GetType()
		}
		united = append(united, &workpb.Column{Name: had.GetName(), Type: typ})
	}
	for _, c := range own {
		if format.Find(earlier, c.GetName()) == nil {
			united = append(united, c)
		}
	}
	if slices.EqualFunc(own, united, func(a, b *workpb.Column) bool { return a.GetName() == b.GetName() && a.GetType() == b.GetType() }) {
		return nil
	}
	p.plan.Columns, p.plan.Mixed = united, true
	return p.checkUniqueNames(own)
}

// isUntyped reports whether the job's Parquet or Arrow files have a column only with the type of NULL.
func (p *planner) isUntyped(c *workpb.Column) bool {
	return format.Find(p.sniffed.Columns, c.GetName()).GetType() == sql.NoType
}

// inheritFolderType is inheritType for a guess from the names of folders: month=09 is text, so month=10 is too.
func (p *planner) inheritFolderType(name, guess string) string {
	if p.increment == nil {
		return guess
	}
	return unitedType(cmp.Or(format.Find(p.increment.Earlier.GetColumns(), name).GetType(), guess), guess)
}

// unitedType returns a type for the values of two guessed types; the later one if there is none. Structs get
// the fields of both.
func unitedType(earlier, later string) string {
	a, b := reader.ParseNested(earlier), reader.ParseNested(later)
	if a.Kind == "" || a.Kind != b.Kind || a.Kind == "MAP" {
		return cmp.Or(reader.Widen(earlier, later), later)
	}
	for i, label := range b.Labels {
		if at := slices.Index(a.Labels, label); at >= 0 {
			a.Types[at] = unitedType(a.Types[at], b.Types[i])
		} else {
			a.Labels, a.Types = append(a.Labels, label), append(a.Types, b.Types[i])
		}
	}
	return a.String()
}

// reportColumns passes the undeclared columns on to the next job, and notes those whose type has changed.
func (p *planner) reportColumns(ctx context.Context) error {
	if p.increment == nil {
		return nil
	}
	var guessed []*workpb.Column
	for _, own := range p.columns {
		ofShape := len(p.sniffed.Shapes) > 0 && slices.Contains(p.plan.GetColumns(), own)
		if !own.GetGuessed() && !ofShape && !slices.Contains(p.folders, own) {
			continue
		}
		c, earlier := proto.CloneOf(own), format.Find(p.increment.Earlier.GetColumns(), own.GetName())
		c.Empty, c.Versions = earlier.GetEmpty(), ""
		if detected := p.detected[own]; detected != nil {
			c.Empty = detected.Empty
		}
		c.Empty = c.GetEmpty() && c.GetType() == "VARCHAR"
		remedy := "--types"
		if ofShape {
			isNull := p.isUntyped(c) || earlier != nil && format.Find(p.sniffed.Columns, c.GetName()) == nil
			c.Empty, remedy = isNull && (earlier == nil || earlier.GetEmpty()), "a CAST"
		}
		if guessed = append(guessed, c); earlier != nil && earlier.GetType() != c.GetType() {
			p.source.Note(note.ChangedOnRead.New("column", c.GetName(),
				"change", fmt.Sprintf("is %.200s now, and was %.200s in earlier runs (%s fixes a type)", c.GetType(), earlier.GetType(), remedy)))
		}
	}
	if p.increment.Guessed == nil {
		return nil
	}
	csv := p.plan.GetCsv()
	if len(p.detected) == 0 { // no file has a line
		csv = p.increment.Earlier.GetCsv()
	}
	return p.increment.Guessed(ctx, &workpb.Plan{Columns: guessed, Csv: csv})
}
