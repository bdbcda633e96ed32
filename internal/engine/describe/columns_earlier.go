package describe

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// checkEarlierHeader fails if this job and earlier jobs disagree on whether the files have a header. One of the
// two guesses would lose a record, or add one.
func (f *csvFiles) checkEarlierHeader() error {
	if f.Earlier == nil || f.given.HasHeader {
		return nil
	}
	if earlier := f.Earlier.GetCsv(); earlier == nil || earlier.GetHeader() == f.table.Header {
		return nil
	}
	first := "record"
	if f.table.Header {
		first = "header"
	}
	return processor.Fatal("%s seems to begin with a %s, unlike the files of earlier runs: add --csv-header=%t if it is like them, or else --csv-header=%t",
		f.nameOf(f.starts[f.table.Leader].fragment), first, !f.table.Header, f.table.Header)
}

// unitesWithEarlier reports whether the CSV files' columns are merged by name with the columns that earlier jobs
// have found.
func (in *Input) unitesWithEarlier() bool {
	byName := in.Source.GetUnionByName() && in.plan.GetCsv().GetHeader()
	return byName && in.Earlier != nil && in.Earlier.GetCsv().GetHeader()
}

// inheritColumns widens the guessed column types of a text input, so that they also hold the values of earlier
// jobs. A JSON input also gets the earlier jobs' fields, in their order. A CSV input gets them only if it is
// empty, or if its columns are matched by name.
func (in *Input) inheritColumns() {
	if in.Earlier == nil {
		return
	}
	var inherited []*workpb.Column
	for _, earlier := range in.Earlier.GetColumns() {
		switch c := format.Find(in.plan.GetColumns(), earlier.GetName()); {
		// Skip a column that wasn't guessed. It comes from a folder name, or from a file's schema.
		case !earlier.GetGuessed():
		case c == nil:
			inherited = append(inherited, proto.CloneOf(earlier))
		case c.GetGuessed():
			in.inheritType(c, earlier)
			inherited = append(inherited, c)
		}
	}
	// Detect a sample without any record. For such a sample, JSON detection returns a single column for the whole
	// value.
	onlyTombstones := in.HasNoMessage() && slices.ContainsFunc(in.plan.GetColumns(), (*workpb.Column).GetWhole)
	switch f := in.plan.GetFormat(); {
	case len(inherited) == 0:
	case f == pb.Format_FORMAT_CSV && len(in.detected) == 0:
		in.plan.Columns = inherited
	case onlyTombstones:
		in.plan.Columns = inherited
	case f == pb.Format_FORMAT_JSON, in.unitesWithEarlier():
		added := slices.DeleteFunc(in.plan.Columns, func(c *workpb.Column) bool { return slices.Contains(inherited, c) })
		in.plan.Columns = append(inherited, added...)
	}
}

// inheritType widens a column's type, so that it also holds the values that earlier jobs have seen.
func (in *Input) inheritType(c, earlier *workpb.Column) {
	switch detected := in.detected[c]; {
	case earlier.GetEmpty():
	case detected.Empty:
		c.Type = earlier.GetType()
		c.TimeFormat = earlier.TimeFormat
		c.OrderGuessed = earlier.GetOrderGuessed()
		c.Empty = false
		detected.Empty = false
	default:
		if c.GetOrderGuessed() && swapsDayAndMonth(c.GetTimeFormat(), earlier.GetTimeFormat()) {
			c.TimeFormat = new(reader.OtherOrder(c.GetTimeFormat()))
		}
		if c.GetTimeFormat() == earlier.GetTimeFormat() {
			c.OrderGuessed = c.GetOrderGuessed() && earlier.GetOrderGuessed()
		}
		c.Type = reader.Unite(earlier.GetType(), c.GetType())
		if c.GetType() == "VARCHAR" {
			c.TimeFormat = nil
			c.OrderGuessed = false
		}
	}
}

// earlierShape returns the columns that earlier jobs have found in files with a schema.
func (in *Input) earlierShape() (columns []*workpb.Column) {
	if in.Earlier == nil {
		return nil
	}
	for _, c := range in.Earlier.GetColumns() {
		if !c.GetGuessed() && (format.Find(in.plan.GetColumns(), c.GetName()) != nil || !in.fromFolders(c.GetName())) {
			columns = append(columns, &workpb.Column{Name: c.GetName(), Type: c.GetType(), Empty: c.GetEmpty()})
		}
	}
	return columns
}

// inheritShape merges the columns of files that have a schema with the columns that earlier jobs have found. The
// earlier columns come first.
func (in *Input) inheritShape(ctx context.Context, earlier []*workpb.Column) error {
	own := in.plan.GetColumns()
	if difference := columnsDiffer(earlier, own); difference != "" && !in.Source.GetUnionByName() {
		in.Files.Note(note.UnitedFiles.New("difference", difference))
	}
	var united []*workpb.Column
	for _, had := range earlier {
		typ := had.GetType()
		switch c := format.Find(own, had.GetName()); {
		case c == nil, c.GetType() == typ, in.isUntyped(c):
		case had.GetEmpty():
			typ = c.GetType()
		default:
			both, err := in.queries.Unite(ctx, [][]*workpb.Column{{had}, {c}})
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
	in.plan.Columns = united
	in.plan.Mixed = true
	return in.checkUniqueNames(own)
}

// columnsDiffer describes the first column that only the earlier runs or only the new files have. It returns "" if there
// is none.
func columnsDiffer(earlier, own []*workpb.Column) string {
	for _, c := range own {
		if format.Find(earlier, c.GetName()) == nil {
			return fmt.Sprintf("the new files have the column %q, which the files of earlier runs lack", c.GetName())
		}
	}
	for _, c := range earlier {
		if format.Find(own, c.GetName()) == nil {
			return fmt.Sprintf("earlier runs have read the column %q, which is NULL for the new files", c.GetName())
		}
	}
	return ""
}

// isUntyped reports whether a column has no real type, because all of the job's Parquet or Arrow files store it
// with the type NULL.
func (in *Input) isUntyped(c *workpb.Column) bool {
	return format.Find(in.sniffed.Columns, c.GetName()).GetType() == sql.NoType
}

// inheritFolderType is like inheritType, for a type that is guessed from folder names. If month=09 was text in an
// earlier run, month=10 is text too.
func (in *Input) inheritFolderType(name, guess string) string {
	if in.Earlier == nil {
		return guess
	}
	return reader.Unite(cmp.Or(format.Find(in.Earlier.GetColumns(), name).GetType(), guess), guess)
}

// reportColumns collects the undeclared columns for the next job in in.next, and adds a note for each column whose type
// has changed.
func (in *Input) reportColumns() error {
	if in.Earlier == nil || in.Repeats {
		return nil
	}
	var guessed []*workpb.Column
	for _, own := range in.columns {
		earlier := format.Find(in.Earlier.GetColumns(), own.GetName())
		if err := in.checkDateOrder(own, earlier); err != nil {
			return err
		}
		ofShape := len(in.sniffed.Shapes) > 0 && slices.Contains(in.plan.GetColumns(), own)
		if !own.GetGuessed() && !ofShape && !slices.Contains(in.folders, own) {
			// Save a time column even if its type is declared, because the order of day and month is still a
			// guess.
			if own.GetTimeFormat() != "" {
				guessed = append(guessed, proto.CloneOf(own))
				guessed[len(guessed)-1].Guessed = true
			}
			continue
		}
		c := proto.CloneOf(own)
		c.Empty = earlier.GetEmpty()
		c.Versions = ""
		if detected := in.detected[own]; detected != nil {
			c.Empty = detected.Empty
		}
		c.Empty = c.GetEmpty() && c.GetType() == "VARCHAR"
		c.ShownType = in.shownType(own, earlier)
		if ofShape {
			isNull := in.isUntyped(c) || earlier != nil && format.Find(in.sniffed.Columns, c.GetName()) == nil
			c.Empty = isNull && (earlier == nil || earlier.GetEmpty())
		}
		guessed = append(guessed, c)
		if earlier != nil && !earlier.GetEmpty() && earlier.GetType() != c.GetType() {
			in.Files.Note(note.TypeChanged.New("column", c.GetName(), "type", protocol.Clip(c.GetType(), 200), "old", protocol.Clip(earlier.GetType(), 200)))
		}
	}
	in.next = &workpb.Plan{Format: in.plan.GetFormat(), Columns: guessed, Csv: in.plan.GetCsv()}
	// All files are empty, so keep the CSV options of the earlier jobs.
	if len(in.detected) == 0 {
		in.next.Csv = in.Earlier.GetCsv()
	}
	return nil
}

// checkDateOrder fails if a column's dates have day and month in the opposite order from earlier jobs. It passes
// if the job sets the date format explicitly.
func (in *Input) checkDateOrder(c, earlier *workpb.Column) error {
	own := c.GetTimeFormat()
	old := earlier.GetTimeFormat()
	csv := in.Source.GetCsv()
	isGiven := own == csv.GetDateFormat() || own == csv.GetTimestampFormat()
	if isGiven || !swapsDayAndMonth(own, old) {
		return nil
	}
	return processor.Refuse(note.DateOrderChanged.New("column", c.GetName(), "format", own, "old", old, "unit", protocol.TimeUnit(own), "table", in.Files.FlagTable))
}

// swapsDayAndMonth reports whether one time format puts the day before the month, and the other puts the month
// before the day.
func swapsDayAndMonth(a, b string) bool {
	const dayAndMonth = len("%d/%m")
	if min(len(a), len(b)) < dayAndMonth || a[:dayAndMonth] == b[:dayAndMonth] {
		return false
	}
	return strings.HasPrefix(reader.OtherOrder(a), b[:dayAndMonth])
}

// keepFields gives a stream whose query is unchanged the input columns of its earlier jobs. They can't be detected
// again, because the records that had them may be gone.
func (in *Input) keepFields() {
	byName := in.Before.GetFormat() == pb.Format_FORMAT_JSON || in.FollowsHeaders()
	hadFields := byName && len(in.Before.GetColumns()) > 0
	if !in.KeepsFields || !hadFields {
		return
	}
	in.plan.Columns = proto.CloneOf(&workpb.Plan{Columns: in.Before.GetColumns()}).Columns
}
