package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/fnv"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file reads a job's side tables: additional inputs, such as the small side of a join, that every batch reads in
// full.

// OpenTable returns an input with one part for each file of a table. It also returns a version string that
// identifies the files' content. In a stream, the table consists of the files that exist now. In other jobs it
// consists of the planned files, and reading fails if one of them has changed.
func OpenTable(ctx context.Context, t *workpb.Table, o Options) (in processor.Input, version string, err error) {
	fragments, err := tableFragments(ctx, t, o)
	if err != nil {
		return in, "", err
	}

	r := NewReader(t.GetSource(), t.GetFiles(), o)
	splits := make([]*workpb.Split, len(fragments))
	hash := fnv.New64a()
	for i, f := range fragments {
		splits[i] = &workpb.Split{Source: f, To: f.GetExtent()}
		fmt.Fprintln(hash, f.GetPath()+f.GetVersion(), f.GetSizeBytes(), f.GetModifiedUnixNanos())
		// Also hash the table's metadata, because two different snapshots may have the same files.
		if f.GetLake() != nil {
			fmt.Fprintln(hash, r.lakeTable.schemaHash(), hashMessage(f.GetLake()))
		}
	}
	return r.StepInput(splits), fmt.Sprint(hash.Sum64()), nil
}

// tableFragments returns the planned files of a table, or its current files if a stream reloads it.
func tableFragments(ctx context.Context, t *workpb.Table, o Options) ([]*workpb.Fragment, error) {
	if !t.GetReloads() {
		return t.GetFiles().GetFragments(), nil
	}
	fragments, err := listCurrentTableFiles(ctx, t, o)
	if errors.Is(err, bucket.ErrUnavailable) { // report an outage as such, so that the stream waits for it to end
		return nil, AddTableNameToFailure(t, AsRequestFailure(err))
	} else if err != nil {
		return nil, processor.InputMissing("the table %s: %v", t.GetName(), err).MarkInSideTable()
	}
	return fragments, nil
}

// listCurrentTableFiles returns the files that a table has now. A stream calls it for each batch, so to stay cheap it
// avoids opening text files, and Parquet files that are as planned.
func listCurrentTableFiles(ctx context.Context, t *workpb.Table, o Options) ([]*workpb.Fragment, error) {
	o.FlagForbiddingArchives = "--follow"
	fragments, err := List(ctx, t.GetSource(), o)
	if err != nil {
		return nil, err
	}
	// Files of this format must be sniffed, because their reader needs to know where the record batches lie.
	if f := t.GetFiles().GetFormat(); formats.Lookup(f).IsDecodedToArrow() {
		_, err = Sniff(ctx, &pb.Source{Format: f}, fragments, o)
		return fragments, err
	}

	if t.GetFiles().GetFormat() == pb.Format_FORMAT_PARQUET {
		o.markLegacyCalendarColumns(ctx, fragments, t.GetFiles().GetFragments())
	}

	// For other formats, take the compression from the options, the plan or the name, in that order.
	planned := map[string]pb.Compression{}
	for _, f := range t.GetFiles().GetFragments() {
		planned[f.GetPath()] = f.GetCompression()
	}
	for _, f := range fragments {
		named, _ := jobspec.CutCompressionSuffix(location.WithoutQuery(f.GetPath()))
		f.Compression = cmp.Or(t.GetSource().GetCompression(), planned[f.GetPath()], named, pb.Compression_COMPRESSION_NONE)
		f.Whole = true
		f.Numbered = formats.Lookup(t.GetFiles().GetFormat()).IsText // any file may begin with a wideMark
	}
	return fragments, nil
}

// TableBadRecordHandler returns the handler for bad records in a table that is read whole. The first bad record fails
// the batch. If the record would be valid with wider column types, the job restarts with those types.
func TableBadRecordHandler(t *workpb.Table) func(*processor.BadRecord) error {
	return func(bad *processor.BadRecord) error {
		wider := WideningCollector{Plan: t.GetFiles(), TableName: t.GetName()}
		advice := "a table that is read whole can't skip it: correct the file or the table's options, as in " + jobspec.FormatTableOptionFlag(t.GetName(), "types=NAME VARCHAR")
		isCSV := t.GetFiles().GetFormat() == pb.Format_FORMAT_CSV
		if wider.TryWidenFor(bad) {
			advice = "add " + protocol.WideningRestartNote(wider.Widenings).GetRemedies()[0].GetText()
		} else if mismatches, ok := errors.AsType[textreader.TypeMismatches](bad.Cause); ok && isCSV {
			if flags, _ := format.SuggestCSVFlags(t.GetName(), mismatches[0].Value); flags != "" {
				advice = "to read it, use " + flags
			}
		}

		f := processor.Fatal("a bad record%s: %v; %s", format.FormatPosition(bad.File, bad.Offset), bad.Cause, advice)
		f.Detail.Widenings = wider.Widenings
		return f
	}
}

// AddTableNameToFailure adds the table's name to err if err is a processor.Failure. It returns other errors unchanged,
// so that they can be retried.
func AddTableNameToFailure(t *workpb.Table, err error) error {
	known, ok := errors.AsType[*processor.Failure](err)
	if !ok || known.IsInSideTable {
		return err
	}
	f := processor.Fail(known.Class, "the table %s: %v", t.GetName(), err).MarkInSideTable()
	f.Detail.Widenings = known.Detail.GetWidenings()
	return f
}
