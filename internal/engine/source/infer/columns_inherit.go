package infer

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job reads only the new files, which often reveal less than the whole input would: a field may be
// absent, or all prices may be whole numbers. To keep the output's schema stable, each run saves its columns
// (buildNextRunSchema), and the next run merges them with the columns that it detects itself:
//
//   - Types are widened to hold the values of all runs. A column that was Empty, because it never had a value, takes
//     the type of its first values instead.
//   - Where columns are matched by name, the earlier columns remain, and come first.
//   - A conflict that would silently change the data, such as the opposite order of day and month, is an error.

// checkHeaderMatchesLastRun fails if this job and earlier jobs disagree on whether the files have a header. One of the
// two guesses would lose a record, or add one.
func (ci *csvSchemaInferrer) checkHeaderMatchesLastRun() error {
	if ci.LastRunSchema == nil || ci.userOptions.HasHeader {
		return nil
	}
	if earlier := ci.LastRunSchema.GetCsv(); earlier == nil || earlier.GetHeader() == ci.detectedTable.Header {
		return nil
	}

	first := "record"
	if ci.detectedTable.Header {
		first = "header"
	}
	file := ci.fragmentName(ci.samples[ci.detectedTable.HeaderSampleIndex].fragmentIndex)
	return processor.Fatal("%s seems to begin with a %s, unlike the files of earlier runs: add --csv-header=%t if it is like them, or else --csv-header=%t",
		file, first, !ci.detectedTable.Header, ci.detectedTable.Header)
}

// unionsByNameWithLastRun reports whether the CSV files' columns are merged by name with the columns that earlier jobs
// have found.
func (in *Input) unionsByNameWithLastRun() bool {
	byName := in.Source.GetUnionByName() && in.plan.GetCsv().GetHeader()
	return byName && in.LastRunSchema != nil && in.LastRunSchema.GetCsv().GetHeader()
}

// mergeLastRunTextColumns widens the guessed column types of a text input, so that they also hold the values of earlier
// jobs. A JSON input also gets the earlier jobs' fields, in their order. A CSV input gets them only if it is
// empty, or if its columns are matched by name.
func (in *Input) mergeLastRunTextColumns() {
	if in.LastRunSchema == nil {
		return
	}

	var inherited []*workpb.Column
	for _, earlier := range in.LastRunSchema.GetColumns() {
		switch c := format.FindColumn(in.plan.GetColumns(), earlier.GetName()); {
		// Skip a column that wasn't guessed. It comes from a folder name, or from a file's schema.
		case !earlier.GetGuessed():
		case c == nil:
			inherited = append(inherited, proto.CloneOf(earlier))
		case c.GetGuessed():
			in.mergeLastRunType(c, earlier)
			inherited = append(inherited, c)
		}
	}

	// If all sampled messages are tombstones, JSON detection returns a placeholder column for the whole value. The
	// inherited columns replace such a placeholder, as they do for blank CSV files.
	onlyTombstones := in.LacksMessageSample() && slices.ContainsFunc(in.plan.GetColumns(), (*workpb.Column).GetWhole)
	switch f := in.plan.GetFormat(); {
	case len(inherited) == 0:
	case f == pb.Format_FORMAT_CSV && len(in.detectedColumns) == 0:
		in.plan.Columns = inherited
	case onlyTombstones:
		in.plan.Columns = inherited
	case f == pb.Format_FORMAT_JSON, in.unionsByNameWithLastRun():
		added := slices.DeleteFunc(in.plan.Columns, func(c *workpb.Column) bool { return slices.Contains(inherited, c) })
		in.plan.Columns = append(inherited, added...)
	}
}

// mergeLastRunType widens a column's type, so that it also holds the values that earlier jobs have seen.
func (in *Input) mergeLastRunType(c, earlier *workpb.Column) {
	switch detected := in.detectedColumns[c]; {
	case earlier.GetEmpty(): // earlier runs saw no value, so this run's guess stands
	case detected.IsEmptyInSample: // this run saw no value, so the earlier type stands
		in.keepEarlierType(c, earlier)
		c.Versions = earlier.GetVersions()
		c.Empty = false
		detected.IsEmptyInSample = false
	case earlier.GetType() == "VARCHAR", earlier.GetType() == "JSON":
		in.keepEarlierType(c, earlier)
		c.Type = textreader.UnifyTypes(earlier.GetType(), detected.Type)
	default:
		if in.plan.GetFormat() == pb.Format_FORMAT_CSV {
			in.followEarlierReading(c, earlier)
		}
		c.Type = in.unifyWithLastRun(c, earlier)
	}
}

// inheritedDoubtEvidence completes the sentence "The column has …" for a doubt that only earlier runs have found.
func inheritedDoubtEvidence(earlier *workpb.Column) string {
	if earlier.GetDoubt() == workpb.Doubt_DOUBT_SEPARATOR {
		return "kept its text in earlier runs, where its points or commas could separate decimals or thousands"
	}
	return "kept its text in earlier runs"
}

// keepEarlierType makes a column read its text exactly as an earlier plan has. If that plan kept the text because of a
// doubt, the column stays doubtful, even if the new values have only one reading.
func (in *Input) keepEarlierType(c, earlier *workpb.Column) {
	if detected := in.detectedColumns[c]; detected != nil && earlier.GetDoubtful() && !detected.Doubt.Exists() {
		detected.Doubt = textreader.Doubt{Kind: textreader.TypeDoubt, Evidence: inheritedDoubtEvidence(earlier), IsInherited: true}
		// Plain numbers fit a column of versions, which may be summed. See doubtOf for the other columns.
		isPlain := detected.Notation != textreader.CommaNotation && detected.Notation != textreader.PointNotation
		if detected.IsEmptyInSample || sqltype.IsNumber(detected.Type) && isPlain {
			detected.Doubt.Kind = textreader.VersionDoubt
			detected.Readings = []textreader.Reading{{Type: "DOUBLE"}}
		}
	}
	c.Type = earlier.GetType()
	c.TimeFormat = earlier.TimeFormat
	if in.Source.GetCsv().GetDecimal() == "" || earlier.GetNotation() != workpb.Notation_NOTATION_UNKNOWN {
		c.Notation = earlier.GetNotation()
	}
	c.CenturyGuessed = earlier.GetCenturyGuessed() && !in.isSpecifiedFormat(c.GetTimeFormat())
	c.Doubtful = earlier.GetDoubtful()
	c.Doubt = earlier.GetDoubt()
}

// followEarlierReading reads a column's values as earlier runs have, if they fit that reading. For example, dates that
// fit either order of day and month get the earlier order.
func (in *Input) followEarlierReading(c, earlier *workpb.Column) {
	detected := in.detectedColumns[c]
	notation := textreader.Notation(earlier.GetNotation())
	i := slices.IndexFunc(detected.Readings, func(r textreader.Reading) bool {
		hasSameOrder := textreader.HaveSameDateOrder(r.TimeFormat, earlier.GetTimeFormat()) && (r.TimeFormat == "") == (earlier.TimeFormat == nil)
		return hasSameOrder && r.Notation == notation && textreader.WidenTypes(earlier.GetType(), r.Type) != ""
	})
	// Plain integers look the same in every notation, so they say nothing about the new values.
	isUninformative := sqltype.IsInteger(earlier.GetType()) && notation == textreader.PlainNotation
	wouldChangeValues := detected.Doubt.Kind == textreader.TypeDoubt && notation == textreader.PlainNotation
	if i >= 0 && !isUninformative && !wouldChangeValues {
		// Leave the century to the reader, which checks it only if it did so in the earlier runs.
		r := detected.Readings[i]
		r.FutureDate = ""
		keepsVersionDoubt := detected.Doubt.Kind == textreader.VersionDoubt && earlier.GetVersions() != ""
		if !keepsVersionDoubt {
			detected.Choose(r)
		}
		in.applyDetectedType(c)
		c.CenturyGuessed = c.GetCenturyGuessed() && (earlier.GetCenturyGuessed() || !strings.Contains(earlier.GetTimeFormat(), "%y"))
	}

	// Look for versions across runs, unless the earlier runs have already read the column as ordinary decimals.
	hasOnlyIntegers := sqltype.IsInteger(c.GetType())
	switch {
	case earlier.GetType() != "DOUBLE":
	case earlier.GetVersions() == "":
		c.Versions = ""
	case c.GetVersions() != "" || hasOnlyIntegers:
		detected.MergeSampledVersions(earlier.GetVersions())
		in.applyDetectedType(c)
	}
}

// lastRunFileSchema returns the columns that earlier jobs have found in files with a schema.
func (in *Input) lastRunFileSchema() (columns []*workpb.Column) {
	if in.LastRunSchema == nil {
		return nil
	}
	for _, c := range in.LastRunSchema.GetColumns() {
		if !c.GetGuessed() && (format.FindColumn(in.plan.GetColumns(), c.GetName()) != nil || !in.isPartitionColumn(c.GetName())) {
			columns = append(columns, &workpb.Column{Name: c.GetName(), Type: c.GetType(), Empty: c.GetEmpty()})
		}
	}
	return columns
}

// mergeLastRunFileSchema merges the columns of files that have a schema with the columns that earlier jobs have found.
// The earlier columns come first.
func (in *Input) mergeLastRunFileSchema(ctx context.Context, earlier []*workpb.Column) error {
	current := in.plan.GetColumns()
	if difference := explainColumnDifference(earlier, current); difference != "" && !in.Source.GetUnionByName() {
		in.FileOptions.OnNote(note.UnitedFiles.New("difference", difference))
	}

	var merged []*workpb.Column
	for _, old := range earlier {
		typ := old.GetType()
		switch c := format.FindColumn(current, old.GetName()); {
		case c == nil, c.GetType() == typ, in.isNullTyped(c):
		case old.GetEmpty():
			typ = c.GetType()
		default:
			both, err := in.sqlPlanner.UnifySchemas(ctx, [][]*workpb.Column{{old}, {c}})
			if err != nil {
				return err
			}
			typ = both[0].GetType()
		}
		merged = append(merged, &workpb.Column{Name: old.GetName(), Type: typ})
	}
	for _, c := range current {
		if format.FindColumn(earlier, c.GetName()) == nil {
			merged = append(merged, c)
		}
	}

	// If the merge has changed nothing, the files can be read as they are.
	isSame := func(a, b *workpb.Column) bool { return a.GetName() == b.GetName() && a.GetType() == b.GetType() }
	if slices.EqualFunc(current, merged, isSame) {
		return nil
	}
	in.plan.Columns = merged
	in.plan.Mixed = true
	return in.checkUniqueNames(current)
}

// explainColumnDifference describes the first column that only the earlier runs or only the new files have. It returns
// "" if there is none.
func explainColumnDifference(earlier, current []*workpb.Column) string {
	for _, c := range current {
		if format.FindColumn(earlier, c.GetName()) == nil {
			return fmt.Sprintf("the new files have the column %q, which the files of earlier runs lack", c.GetName())
		}
	}
	for _, c := range earlier {
		if format.FindColumn(current, c.GetName()) == nil {
			return fmt.Sprintf("earlier runs have read the column %q, which is NULL for the new files", c.GetName())
		}
	}
	return ""
}

// isNullTyped reports whether a column has no real type, because all of the job's Parquet or Arrow files store it
// with the type NULL.
func (in *Input) isNullTyped(c *workpb.Column) bool {
	return format.FindColumn(in.sniffResult.Columns, c.GetName()).GetType() == sql.NullType
}

// mergeLastRunPartitionType is like mergeLastRunType, for a type that is guessed from folder names. If month=09 was
// text in an earlier run, month=10 is text too.
func (in *Input) mergeLastRunPartitionType(name, guess string) string {
	if in.LastRunSchema == nil {
		return guess
	}
	return textreader.UnifyTypes(cmp.Or(format.FindColumn(in.LastRunSchema.GetColumns(), name).GetType(), guess), guess)
}

// buildNextRunSchema sets in.nextRunSchema to the columns whose types the job doesn't declare, and adds a note for each
// column whose type has changed since the last run. It fails if the order of day and month has changed.
func (in *Input) buildNextRunSchema() error {
	if in.LastRunSchema == nil || in.IsIncrementalReplan {
		return nil
	}

	var saved []*workpb.Column
	for _, current := range in.columns {
		earlier := format.FindColumn(in.LastRunSchema.GetColumns(), current.GetName())
		if err := in.checkDateOrder(current, earlier); err != nil {
			return err
		}

		isFromFileSchema := len(in.sniffResult.FileSchemas) > 0 && slices.Contains(in.plan.GetColumns(), current)
		isInferred := current.GetGuessed() || isFromFileSchema || slices.Contains(in.partitionColumns, current)
		if !isInferred {
			// Save a time column even if its type is declared, because later runs keep its order of day and month.
			if current.GetTimeFormat() != "" {
				saved = append(saved, proto.CloneOf(current))
				saved[len(saved)-1].Guessed = true
			}
			continue
		}

		// In the saved column, Empty means that no run has seen a value yet, so that its type is only a placeholder.
		c := proto.CloneOf(current)
		c.Empty = earlier.GetEmpty()
		if detected := in.detectedColumns[current]; detected != nil {
			c.Empty = detected.IsEmptyInSample
		}
		c.Empty = c.GetEmpty() && c.GetType() == "VARCHAR"
		c.ShownType = in.mergeObservedType(current, earlier)
		if isFromFileSchema {
			isAbsentFromNewFiles := earlier != nil && format.FindColumn(in.sniffResult.Columns, c.GetName()) == nil
			hasNoValues := in.isNullTyped(c) || isAbsentFromNewFiles
			c.Empty = hasNoValues && (earlier == nil || earlier.GetEmpty())
		}
		saved = append(saved, c)

		if earlier != nil && !earlier.GetEmpty() && earlier.GetType() != c.GetType() {
			in.FileOptions.OnNote(note.TypeChanged.New("column", c.GetName(),
				"type", protocol.Truncate(c.GetType(), 200), "old", protocol.Truncate(earlier.GetType(), 200)))
		}
	}

	in.nextRunSchema = &workpb.Plan{Format: in.plan.GetFormat(), Columns: saved, Csv: in.plan.GetCsv()}
	// All files are empty, so keep the CSV options of the earlier jobs.
	if len(in.detectedColumns) == 0 {
		in.nextRunSchema.Csv = in.LastRunSchema.GetCsv()
	}
	return nil
}

// checkDateOrder fails if a column's dates have day and month in the opposite order from earlier jobs. It passes
// if the job sets the date format explicitly.
func (in *Input) checkDateOrder(c, earlier *workpb.Column) error {
	current := c.GetTimeFormat()
	old := earlier.GetTimeFormat()
	if in.isSpecifiedFormat(current) || !textreader.HaveOppositeDateOrder(current, old) {
		return nil
	}
	return processor.FatalWithNote(note.DateOrderChanged.New("column", c.GetName(), "format", current, "old", old,
		"unit", protocol.DateOrTimestamp(current), "table", in.FileOptions.TableNameForHints))
}

// restorePreviousColumns gives a stream whose query is unchanged the input columns of its earlier jobs. They can't be
// detected again, because the records that had them may be gone.
func (in *Input) restorePreviousColumns() {
	byName := in.PreviousPlan.GetFormat() == pb.Format_FORMAT_JSON || in.StreamsCSVByHeader()
	hadFields := byName && len(in.PreviousPlan.GetColumns()) > 0
	if !in.KeepsPreviousColumns || !hadFields {
		return
	}
	in.plan.Columns = proto.CloneOf(&workpb.Plan{Columns: in.PreviousPlan.GetColumns()}).Columns
}

// recordDeclaredWidening sets a column's InitialType if a stream now declares DOUBLE for what were integers.
func (in *Input) recordDeclaredWidening(c *workpb.Column, declared string) {
	earlier := format.FindColumn(in.PreviousPlan.GetColumns(), c.GetName())
	if in.IsStream && earlier.GetType() == "BIGINT" && declared == "DOUBLE" {
		c.InitialType = earlier.GetType()
	}
}
