package planner

import (
	"context"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Columns and types come only from a declaration, a stored schema or actual values. However, SQL needs a table with
// typed columns, so inference makes up a placeholder for an input without columns, and reads a column without values
// as text. This file keeps those guesses from having an effect:
//
//   - A finite job's query treats such columns as unknown, like the undeclared results of a function. When the query
//     runs, it gets an empty table with untyped columns for all the names that it uses.
//   - An empty result adds no file to a folder, if the file would store the guesses.
//   - A job fails if its rows, or a new table, would store the guesses.
//   - A stream waits for values before it is planned, because its types can't change later.

// mayForgetSourceColumns reports whether the source has no values, so that queries can do without its inferred columns.
// Streams and incremental jobs are excluded, because they save their columns for later records.
func (p *planner) mayForgetSourceColumns() bool {
	if p.spec.GetFollow() != nil || p.incremental != nil || p.source == nil || !p.source.isInferred() {
		return false
	}
	in := p.source.inferred
	return p.source.traits.Layout == connector.LayoutFiles && (in.HasOnlyPlaceholderColumn() || in.HasNoValues())
}

// mayBindWithUnknownColumns reports whether planning may have failed only because the source has no values. For example,
// sum(v) doesn't bind if a CSV file has only a header, because v is then read as text.
func (p *planner) mayBindWithUnknownColumns(err error) bool {
	return err != nil && !p.forgetsSourceColumns && strings.Contains(err.Error(), "Binder Error") && p.mayForgetSourceColumns()
}

// forgetMadeUpColumns converts a source without values to records whose columns count as unknown. It does so if the
// source has only a placeholder column, or if the queries didn't bind to the guessed types.
func (b *stageBuilder) forgetMadeUpColumns(ctx context.Context) error {
	if !b.lastOutput.isUnreadSource || !b.mayForgetSourceColumns() {
		return nil
	}

	switch isPlaceholder := b.source.inferred.HasOnlyPlaceholderColumn(); {
	case isPlaceholder && b.lastOutput.isText():
		b.addDecodeStep(nil)
	case isPlaceholder, b.forgetsSourceColumns:
		if err := b.convertToRecords(ctx, nil); err != nil {
			return err
		}
	default:
		return nil
	}
	b.lastOutput = arrowOutput(nil)
	return nil
}

// emptyTableAdvice explains how to use a joined table without values, whose columns must be known when a query is planned.
func emptyTableAdvice(table string) string {
	return "has no records, so its columns are unknown: declare them, as in " + jobspec.FormatTableOptionFlag(table, "types=id BIGINT")
}

// mayHaveMadeUpSchema reports whether a file without rows might store columns or types that are only guesses. A CSV
// header has no types, so only a placeholder's name can make it wrong.
func (b *stageBuilder) mayHaveMadeUpSchema(file pb.Format) bool {
	columns := b.lastOutput.columns
	isUntyped := func(c *workpb.Column) bool {
		return slices.ContainsFunc(b.inferredInputs(), func(in *input) bool { return in.inferred.HasEmptyColumnOfType(c.GetType()) })
	}
	if formats.Lookup(file).SchemaSource == formats.StoredSchema && (len(columns) == 0 || slices.ContainsFunc(columns, isUntyped)) {
		return true
	}
	return b.source.inferred.HasOnlyPlaceholderColumn() && slices.ContainsFunc(columns, func(c *workpb.Column) bool {
		return c.GetName() == b.plan.GetColumns()[0].GetName()
	})
}

// refuseMadeUpTypes keeps a source without values from fixing the types of a new folder or table, as the one row of
// `SELECT max(v)` would. A table stores its types even without rows. For a folder, and for columns that are unknown
// until the job runs, the encoder decides when it sees a row.
func (b *stageBuilder) refuseMadeUpTypes(ctx context.Context) error {
	encoding := b.plan.GetFileEncoding()
	storesTypes := formats.Lookup(encoding.GetFormat()).SchemaSource == formats.StoredSchema
	if !storesTypes || encoding.GetExisting() != nil || b.spec.GetSink().GetFiles().GetSingle() || !b.mayForgetSourceColumns() {
		return nil
	}

	in := b.source.inferred
	if len(b.lastOutput.columns) == 0 {
		encoding.RefuseUntypedColumns = in.HasOnlyPlaceholderColumn() || slices.ContainsFunc(b.source.columns, in.IsEmptyInSample)
		return nil
	}

	var untyped []string
	for _, result := range b.lastOutput.columns {
		if !strings.Contains(result.GetType(), "VARCHAR") {
			continue
		}
		feedsResult := b.newLineageFilter(ctx, []string{result.GetName()})
		for i, c := range b.source.columns {
			if in.IsEmptyInSample(c) && len(feedsResult(i, []string{c.GetName()})) > 0 {
				untyped = append(untyped, result.GetName())
				break
			}
		}
	}
	if len(untyped) > 0 && b.plan.GetOutputTable() != nil {
		return format.UntypedColumnsError(untyped)
	}
	encoding.RefuseUntypedColumns = len(untyped) > 0
	return nil
}

// SampleHooks are the functions that Deps.SampleStreamStart calls while it waits.
type SampleHooks struct {
	// IsEnough reports whether the stream can be planned from a sample.
	IsEnough func(sample *StreamStart) bool
}

// newSampleHooks returns hooks that tell the user what a stream is waiting for.
func (p *planner) newSampleHooks(ctx context.Context, follower connector.StreamSource) SampleHooks {
	findReasonToWait := p.newSampleChecker(ctx, follower)
	return SampleHooks{
		IsEnough: func(sample *StreamStart) bool {
			reason := findReasonToWait(sample)
			if reason == nil {
				return true
			}
			p.deps.OnWait([]*pb.Note{reason})
			return false
		},
	}
}

// newSampleChecker returns a function that says why a stream needs more than a given sample, or returns nil. The function
// ignores errors, because they recur when the stream is planned.
func (p *planner) newSampleChecker(ctx context.Context, follower connector.StreamSource) func(*StreamStart) *pb.Note {
	var listing *connector.Listing
	return func(sample *StreamStart) *pb.Note {
		if listing == nil {
			listed, err := follower.ListForStream(ctx, p.listRequest(p.source), connector.FollowOptions{}, sample.Sample)
			if err != nil {
				return nil
			}
			listing = listed
		}

		reading := p.chooseSampleReading(ctx, listing, sample)
		if reading.indecisiveText != "" {
			return note.WaitingForFormat.New("found", reading.indecisiveText)
		}
		if len(p.previousPlan.GetColumns()) > 0 { // the stream keeps its earlier types
			return nil
		}
		trial, _ := p.inferTrial(ctx, listing, sample, reading)
		if trial == nil {
			return nil
		}
		columns := trial.neededColumnsWithoutValues(ctx)
		if len(columns) == 0 {
			return nil
		}
		return note.WaitingForValues.New("columns", note.JoinTruncated(columns), "column", jobspec.QuoteIdentifierIfNeeded(columns[0]))
	}
}

// neededColumnsWithoutValues returns the source's columns that have no type yet, and that the job's queries both name
// and read. Before the first value of any column, it also returns those that `*` or a function reads, since waiting
// then delays no result.
func (p *planner) neededColumnsWithoutValues(ctx context.Context) (names []string) {
	in := p.source.inferred
	for _, c := range p.source.columns {
		if in.IsEmptyInSample(c) {
			names = append(names, c.GetName())
		}
	}
	first := p.spec.GetStages()[0]
	if len(names) == 0 || first.GetCommand() != "" { // a program gets the text, whatever its type
		return nil
	}

	// If the query doesn't bind yet, all columns count as read.
	if first.GetSql() != "" && p.graph.source.readerCount == 1 {
		unread, _ := sqlsplit.UnreadColumns(ctx, p.sqlEngine, first.GetSql(), p.sourceInputTable(p.source.columns))
		names = slices.DeleteFunc(names, func(name string) bool { return slices.Contains(unread, name) })
	}

	var referenced []string
	for _, query := range jobspec.SQLQueryFields(p.spec) {
		referenced = append(referenced, sqlsplit.ReferencedNames(ctx, p.sqlEngine, *query)...)
	}
	named := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !slices.Contains(referenced, sqlname.FoldCase(name)) })
	if len(named) == 0 && in.HasNoValues() {
		return names
	}
	return named
}
