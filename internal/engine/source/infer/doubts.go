package infer

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Detection keeps the text of a column that has two readings, such as 01/02/2026, 1.500 or 3.10, and marks the column as
// Doubtful. That is right for a job that copies the column or treats it as text. This file stops the other jobs, with
// an error that names the option that settles the doubt. Before it refuses dates, it reads them until one settles their
// order.

// resolveDoubts gives each doubtful column the type that the job needs, or fails if the job's result would depend on a
// guess.
func (in *Input) resolveDoubts(ctx context.Context) error {
	if err := in.checkUnsampledDoubts(); err != nil {
		return err
	}

	var computed []*workpb.Column
	for _, c := range in.doubtfulColumns() {
		if hasLaterRuns := in.IsStream || in.LastRunSchema != nil; hasLaterRuns && in.hasSampledDoubt(c) {
			c.Doubt = workpb.Doubt(in.doubtOf(c))
		}
		switch in.useOf(c) {
		case sqlsplit.Computed:
			computed = append(computed, c)
		case sqlsplit.ReadAsNumber:
			in.setReading(c, in.detectedColumns[c].Readings[0])
			c.Versions = ""
		}
	}
	if err := in.settleDateOrder(ctx, computed); err != nil {
		return err
	}

	if i := slices.IndexFunc(computed, (*workpb.Column).GetDoubtful); i >= 0 {
		return processor.FatalWithNote(in.explainDoubt(computed[i]))
	}
	return nil
}

// checkUnsampledDoubts fails if an incremental job needs the value of a doubtful column that only earlier runs have
// sampled.
func (in *Input) checkUnsampledDoubts() error {
	if in.LastRunSchema == nil {
		return nil
	}
	for _, c := range in.plan.GetColumns() {
		isUnsampled := c.GetDoubtful() && in.detectedColumns[c] == nil
		// If the kind of doubt is unknown, the earlier runs' check of an unchanged query stands.
		needsCheck := c.GetDoubt() != workpb.Doubt_DOUBT_UNSPECIFIED || in.HasQueryChanged
		if isUnsampled && needsCheck && in.useOf(c) != sqlsplit.UsedAsText {
			return processor.Fatal("the job computes with the column %s, which has %s: cast it in the query",
				jobspec.QuoteIdentifierIfNeeded(c.GetName()), inheritedDoubtEvidence(c))
		}
	}
	return nil
}

// resolveValueListDoubts is like resolveDoubts, for an input that consists of lists of values. Their connector has
// chosen the types, and marked the doubtful columns.
func (in *Input) resolveValueListDoubts(ctx context.Context) error {
	for i, list := range in.Source.GetLists() {
		c := format.FindColumn(in.plan.GetColumns(), strconv.Itoa(i+1))
		if !c.GetDoubtful() {
			continue
		}
		if in.detectedColumns == nil {
			in.detectedColumns = map[*workpb.Column]*textreader.Column{}
		}
		in.detectedColumns[c] = new(textreader.DetectValueList(c.GetName(), list.GetValues()))
		c.Guessed = true
	}
	return in.resolveDoubts(ctx)
}

// doubtfulColumns returns the columns whose text has two readings.
func (in *Input) doubtfulColumns() []*workpb.Column {
	return slices.DeleteFunc(slices.Clone(in.plan.GetColumns()), func(c *workpb.Column) bool {
		return !c.GetDoubtful() || in.detectedColumns[c] == nil
	})
}

// useOf returns what the job does with a doubtful column.
func (in *Input) useOf(c *workpb.Column) sqlsplit.Use {
	switch {
	case !c.GetGuessed(): // declaring a date type is computing too
		return sqlsplit.Computed
	case in.FindDoubtfulUse == nil:
		return sqlsplit.UsedAsText
	}
	return in.FindDoubtfulUse(c.GetName(), in.doubtOf(c))
}

// doubtOf returns the kind of value that a doubtful column may have. Possible versions are the only kind that may be
// summed, so the sample can't make them of a column in which an earlier run has found another kind, such as 1.500.
func (in *Input) doubtOf(c *workpb.Column) sqlsplit.Doubt {
	switch detected := in.detectedColumns[c]; {
	case detected != nil && ClassifyDoubt(detected) != sqlsplit.DoubtfulVersion:
		return ClassifyDoubt(detected)
	case c.GetDoubt() != workpb.Doubt_DOUBT_UNSPECIFIED:
		return sqlsplit.Doubt(c.GetDoubt())
	case in.HasQueryChanged && !in.hasSampledDoubt(c): // the kind is unknown, and no earlier plan has checked this query
		return sqlsplit.DoubtfulNumber
	}
	return sqlsplit.DoubtfulVersion
}

// hasSampledDoubt reports whether this run's sample shows why a doubtful column is doubtful.
func (in *Input) hasSampledDoubt(c *workpb.Column) bool {
	detected := in.detectedColumns[c]
	return detected != nil && !detected.Doubt.IsInherited
}

// ClassifyDoubt returns the kind of value that a doubtful column may have.
func ClassifyDoubt(c *textreader.Column) sqlsplit.Doubt {
	readsAsTime := len(c.Readings) > 0 && (isDateOrTimestamp(c.Readings[0].Type) || c.Readings[0].Type == "TIME")
	switch {
	case c.Doubt.IsDate && c.Doubt.HasOneReading, readsAsTime && c.Readings[0].TimeFormat == "":
		return sqlsplit.UnconvertedDate
	case c.Doubt.IsDate, readsAsTime:
		return sqlsplit.DoubtfulDate
	case c.Doubt.Kind == textreader.SeparatorDoubt:
		return sqlsplit.DoubtfulSeparator
	case c.Doubt.Kind == textreader.VersionDoubt && len(c.Doubt.Markers) == 0:
		return sqlsplit.DoubtfulVersion
	}
	return sqlsplit.DoubtfulNumber
}

// settleDateOrder converts those of the given columns whose order of day and month the rest of the input settles, or
// for which the order makes no difference.
func (in *Input) settleDateOrder(ctx context.Context, columns []*workpb.Column) error {
	hasKnownOrder := func(c *workpb.Column) bool { return in.detectedColumns[c].Doubt.Kind != textreader.DateOrderDoubt }
	columns = slices.DeleteFunc(slices.Clone(columns), hasKnownOrder)
	if len(columns) == 0 {
		return nil
	}

	settledFormat, err := in.scanForDateOrder(ctx, slices.DeleteFunc(in.doubtfulColumns(), hasKnownOrder))
	if err != nil {
		return err
	}
	for _, c := range columns {
		detected := in.detectedColumns[c]
		i := slices.IndexFunc(detected.Readings, func(r textreader.Reading) bool {
			return settledFormat != "" && textreader.HaveSameDateOrder(r.TimeFormat, settledFormat)
		})
		if i < 0 && !in.isDateOrderIrrelevant(detected) {
			continue
		}

		declaredType := c.GetType()
		detected.Choose(detected.Readings[max(i, 0)])
		in.applyDetectedType(c)
		if !c.GetGuessed() {
			in.setDeclaredType(c, declaredType)
		}
	}
	return nil
}

// isDateOrderIrrelevant reports whether a column has only dates such as 01/01/2026, and no others can follow.
func (in *Input) isDateOrderIrrelevant(c *textreader.Column) bool {
	date := textreader.ToISODate(c.Doubt.Example, c.Readings[0].TimeFormat)
	differs := func(r textreader.Reading) bool {
		return strings.Contains(r.TimeFormat, "%y") || textreader.ToISODate(c.Doubt.Example, r.TimeFormat) != date
	}
	isComplete := in.isFullySampled && !in.IsStream && in.LastRunSchema == nil
	return isComplete && !slices.ContainsFunc(c.Readings, differs)
}

// scanForDateOrder reads date columns until one of them has a value that fits only one order, and returns the format
// of that value. It returns "" if there is none. A stream has only its sample to go by.
func (in *Input) scanForDateOrder(ctx context.Context, columns []*workpb.Column) (string, error) {
	if in.isFullySampled || in.IsStream {
		return "", nil
	}

	request := format.ReadRequest{Threads: in.FileOptions.Threads, OnBadRecord: func(*processor.BadRecord) error { return nil }}
	for _, c := range columns {
		request.Columns = append(request.Columns, &workpb.Column{Name: c.GetName(), Type: "VARCHAR"})
	}
	for batch, err := range format.DecodeText(ctx, in.newSourceReader().StepInput(in.wholeFileSplits()), request) {
		if err != nil {
			return "", err
		}
		for i, c := range columns {
			values := batch.Column(i).(*array.String)
			detected := in.detectedColumns[c]
			for row := 0; row < values.Len() && len(detected.Readings) > 1; row++ {
				// Skip repeated values, because a large input with such dates is usually sorted by them.
				if row == 0 || values.Value(row) != values.Value(row-1) {
					detected.NarrowDateOrder(values.Value(row))
				}
			}
			if len(detected.Readings) == 1 {
				return detected.Readings[0].TimeFormat, nil
			}
		}
	}
	return "", ctx.Err()
}

// explainDoubt returns the error for a job that computes with a doubtful column.
func (in *Input) explainDoubt(c *workpb.Column) *pb.Note {
	detected := in.detectedColumns[c]
	doubt := detected.Doubt
	name := jobspec.QuoteIdentifierIfNeeded(c.GetName())
	newNote := func(kind *note.Kind, values ...string) *pb.Note {
		return kind.New(append(values, "column", name, "table", in.FileOptions.TableNameForHints)...)
	}
	var first textreader.Reading
	if len(detected.Readings) > 0 {
		first = detected.Readings[0]
	}
	example := fmt.Sprintf("%.60q", doubt.Example)
	date := []string{
		"value", example, "unit", protocol.DateOrTimestamp(first.TimeFormat),
		"format", first.TimeFormat, "date", textreader.ToISODate(doubt.Example, first.TimeFormat),
	}

	switch isCSV := in.plan.GetFormat() == pb.Format_FORMAT_CSV; {
	case len(in.Source.GetLists()) > 0:
		return DoubtfulCastNote(detected, "the lists after :::", "")
	case doubt.Kind == textreader.MixedNotationDoubt, doubt.Kind == textreader.SpellingDoubt, len(doubt.Markers) > 0 && !isCSV:
		has, cast := describeDoubt(name, detected)
		return newNote(note.DoubtfulValues, "has", has, "cast", cast)
	case len(doubt.Markers) > 0:
		noun := "numbers"
		if kind := ClassifyDoubt(detected); kind == sqlsplit.DoubtfulDate || kind == sqlsplit.UnconvertedDate {
			noun = "times"
		}
		nulls, _ := json.Marshal(slices.Concat(in.Source.GetCsv().GetNulls(), doubt.Markers)) // strings always encode
		return newNote(note.DoubtfulMarkers, "value", fmt.Sprintf("%.60q", doubt.Markers[0]), "noun", noun,
			"markers", strings.Join(doubt.Markers, "\n"), "nulls", string(nulls))
	case doubt.Kind == textreader.DateOrderDoubt:
		other := detected.Readings[1].TimeFormat
		return newNote(note.DoubtfulDateOrder, append(date, "other", other, "other_date", textreader.ToISODate(doubt.Example, other))...)
	case doubt.Kind == textreader.CenturyDoubt:
		return newNote(note.DoubtfulCentury, date...)
	case doubt.Kind == textreader.SeparatorDoubt:
		return newNote(note.DoubtfulSeparator, "value", example)
	}
	return newNote(note.DoubtfulType, "has", doubt.Evidence, "type", cmp.Or(first.Type, "DOUBLE"))
}

// DoubtfulCastNote returns the error for a query that computes with a doubtful column to which no option of a source
// applies. The argument origin says where the column comes from, and advice may continue the message.
func DoubtfulCastNote(c *textreader.Column, origin, advice string) *pb.Note {
	name := jobspec.QuoteIdentifierIfNeeded(c.Name)
	has, cast := describeDoubt(name, c)
	return note.DoubtfulCast.New("column", name, "origin", origin, "has", has, "cast", cast, "advice", advice)
}

// describeDoubt describes a doubt that no option settles. The first result completes the sentence "The column has …",
// and the second is a SQL expression that converts the column with the given quoted name.
func describeDoubt(name string, c *textreader.Column) (has, cast string) {
	typ := "DOUBLE"
	if len(c.Readings) > 0 {
		typ = c.Readings[0].Type
	}
	switch doubt := c.Doubt; {
	case doubt.Kind == textreader.SpellingDoubt:
		return doubt.Evidence, strings.ReplaceAll(doubt.Conversion, textreader.ColumnPlaceholder, name)
	case doubt.Kind == textreader.MixedNotationDoubt:
		return doubt.Evidence, "CAST(replace(" + name + ", ',', '.') AS DOUBLE)"
	case doubt.Kind == textreader.SeparatorDoubt:
		return fmt.Sprintf("values such as %.60q", doubt.Example), "CAST(replace(replace(" + name + ", '.', ''), ',', '.') AS DOUBLE) for " +
			"decimal commas, or CAST(replace(" + name + ", ',', '') AS DOUBLE) for decimal points"
	case len(doubt.Markers) > 0:
		return fmt.Sprintf("the text %.60q among its values", doubt.Markers[0]), "TRY_CAST(" + name + " AS " + typ + ")"
	}
	return c.Doubt.Evidence, "CAST(" + name + " AS " + typ + ")"
}
