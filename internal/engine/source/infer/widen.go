package infer

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Types are guessed from a sample, so a later value may not fit, such as 2.5 in a column that seemed to be BIGINT. The
// batch that meets such a value reports a wider type, and the job is planned again with Request.TypeWidenings. This
// file applies these widenings, and rescans the input for more, so that one restart is usually enough.
//
// A pass-through column (Plan.PassedOn) is one that the job's queries only copy to their result. It may be widened all
// the way to text without changing what the queries mean.

// maxRescanBytes is how much of the input is read to find wider column types for a restarted job. A single
// worker does that reading, so it can't cover all of a large input.
const maxRescanBytes = 1 << 30

// refineGuessedTypes prepares for values that don't fit the guessed column types. It finds the columns that could be
// read as text if the job has to restart. If the job has already been restarted, it also applies the wider types.
func (in *Input) refineGuessedTypes(ctx context.Context) (err error) {
	guessed := slices.DeleteFunc(slices.Clone(in.plan.GetColumns()), func(c *workpb.Column) bool { return !c.GetGuessed() })

	// Guesses can turn out wrong only if queries will receive values that were not in the sample.
	hasUnsampledValues := in.FindPassThroughColumns != nil && len(guessed) > 0 && (!in.isFullySampled || in.IsStream)
	if hasUnsampledValues {
		in.plan.PassedOn, err = in.FindPassThroughColumns(ctx, in.cloneSchema(), slices.ContainsFunc(guessed, (*workpb.Column).GetEmpty))
		if err != nil {
			return err
		}
		in.plan.PassedOn = slices.DeleteFunc(in.plan.PassedOn, func(name string) bool { return format.FindColumn(guessed, name) == nil })
	}

	// A column stays marked as Empty only if values may still arrive, and a query depends on their type.
	for _, c := range guessed {
		c.Empty = c.GetEmpty() && hasUnsampledValues && !slices.Contains(in.plan.GetPassedOn(), c.GetName())
	}

	if len(in.TypeWidenings) == 0 {
		return nil
	}
	in.applyTypeWidenings(in.TypeWidenings)
	in.dropNeedlessVersionChecks()
	in.rescanForWiderTypes(ctx, guessed)
	return in.resolveDoubts(ctx) // a value that needs text may have two readings
}

// dropNeedlessVersionChecks turns off the reader's check for version numbers, such as 1.10 after 1.1, where it isn't
// needed or isn't reliable. In a stream, for example, the first few records can't tell prices from versions. The check
// would then treat 12.10 as bad after seeing 12.5, unless the stream only copies the column, which can become text.
func (in *Input) dropNeedlessVersionChecks() {
	for _, c := range in.plan.GetColumns() {
		isNeeded := !in.isFullySampled
		if in.IsStream {
			isNeeded = in.plan.GetFormat() == pb.Format_FORMAT_CSV && slices.Contains(in.plan.GetPassedOn(), c.GetName())
		}
		if !isNeeded || c.GetType() != "DOUBLE" {
			c.Versions = ""
		}
	}
}

// applyTypeWidenings applies wider types, and returns the columns that have changed. A hostile worker may have chosen
// the types, so they are applied only to guessed columns, and only if they really are wider. The columns still count as
// guessed: a value that would lose information in the new type is a bad record.
func (in *Input) applyTypeWidenings(list []*pb.Widening) (changed []*workpb.Column) {
	for _, w := range list {
		if w.GetTable() != in.TableName {
			continue
		}
		c := format.FindColumn(in.plan.GetColumns(), w.GetColumn())
		wider := textreader.WidenTypes(c.GetType(), w.GetWider())
		switch {
		case c.GetEmpty():
			in.typeEmptyColumn(c, w)
		case c.GetGuessed() && wider != "" && wider != c.GetType():
			in.widenColumn(c, wider, w.GetValue())
		default:
			continue
		}
		if !slices.Contains(changed, c) {
			changed = append(changed, c)
		}
	}
	return changed
}

// typeEmptyColumn chooses a type for a column that was empty in the sample, but has values after all. Text may still
// widen that type to VARCHAR.
func (in *Input) typeEmptyColumn(c *workpb.Column, w *pb.Widening) {
	c.Empty = false
	in.plan.PassedOn = append(in.plan.PassedOn, c.GetName())
	if detected := in.detectedColumns[c]; detected != nil && w.GetWider() == "DATE" && w.GetValue() != "" {
		csv := in.Source.GetCsv()
		detected.DetectDatesFrom(w.GetValue(), csv.GetDateFormat(), csv.GetTimestampFormat())
		in.applyDetectedType(c)
		return
	}
	c.Type = "BIGINT"
	in.widenColumn(c, cmp.Or(textreader.WidenTypes(c.GetType(), w.GetWider()), c.GetType()), w.GetValue())
}

// widenColumn changes the type of a column because of a value that didn't fit. If the column becomes text, it gets the
// doubt that the value would have raised in the sample.
func (in *Input) widenColumn(c *workpb.Column, typ, value string) {
	if detected := in.detectedColumns[c]; detected != nil && (typ == "VARCHAR" || typ == "JSON") {
		detected.Type = c.GetType()
		detected.KeepTextFor(value)
		c.Doubtful = detected.Doubt.Exists()
	}
	// The value has a decimal point, which settles the notation.
	if c.GetNotation() == workpb.Notation_NOTATION_UNKNOWN && !sqltype.IsInteger(typ) {
		c.Notation = workpb.Notation_NOTATION_UNSPECIFIED
	}
	c.Type = typ
}

// rescanForWiderTypes widens columns until they can hold the values in the first maxRescanBytes of the input. The
// restart was caused by one batch, but other batches may need even wider types. After a column is widened, it is
// scanned again, because a DOUBLE can't hold every BIGINT.
func (in *Input) rescanForWiderTypes(ctx context.Context, columns []*workpb.Column) {
	splits := in.wholeFileSplits()
	for len(columns) > 0 {
		collector := &source.WideningCollector{Plan: in.plan, TableName: in.TableName, Splits: splits}
		bytesRead := int64(0)
		scanCtx, stop := context.WithCancel(ctx)
		request := format.ReadRequest{
			Columns: columns, TimeZone: in.TimeZone, Threads: in.FileOptions.Threads,
			OnBadRecord: func(bad *processor.BadRecord) error { collector.TryWidenFor(bad); return nil },
			OnProgress: func(_, bytes int64) {
				bytesRead += bytes
				if bytesRead >= maxRescanBytes {
					stop()
				}
			},
		}
		for range format.DecodeText(scanCtx, in.newSourceReader().StepInput(splits), request) {
			// Discard the records and errors, because only the bad records matter here. If a file can't be read,
			// the job's batches will report that.
		}
		stop()

		columns = in.applyTypeWidenings(collector.Widenings)
		if len(columns) > 0 {
			in.FileOptions.OnNote(protocol.WideningRestartNote(collector.Widenings))
		}
	}
}

// wholeFileSplits returns one split for each of the input's fragments.
func (in *Input) wholeFileSplits() (splits []*workpb.Split) {
	for _, f := range in.plan.GetFragments() {
		splits = append(splits, &workpb.Split{To: f.GetExtent(), Source: f})
	}
	return splits
}
