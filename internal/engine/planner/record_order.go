package planner

import (
	"slices"

	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file checks the options that depend on the order of records. sink.unordered delivers each result as soon as it
// is ready, which requires that no later step waits for all results. Conversely, deletes and upserts in a database
// rely on the order of a key's records, which a join may change.

const unorderedSinkErrorFormat = "results can't come as the invocations or calls end, because %s: %sleave out the job's sink.unordered"

func runsUserCode(s *workpb.Step) bool {
	return s.GetCommand() != nil || s.GetPython() != nil || s.GetFunction() != nil
}

// checkUnorderedSink refuses sink.unordered if a later stage waits for all results, so that they couldn't be delivered
// early anyway.
func (b *stageBuilder) checkUnorderedSink() error {
	switch last := lastOf(b.stages); {
	case !b.spec.GetSink().GetUnordered():
	case slices.ContainsFunc(last.GetSteps(), runsUserCode) && last.PrefixLimit == nil: // results go straight to the sink
	case lastOf(jobspec.FlattenedStages(b.spec)).GetSql() != "":
		return processor.Fatal(unorderedSinkErrorFormat, "the query after them waits for all", "")
	case lastOf(jobspec.FlattenedStages(b.spec)).GetCommand() != "":
		return processor.Fatal(unorderedSinkErrorFormat, "all outputs become one table", "write text, or JSON with --command-output json, or ")
	default:
		return processor.Fatal(unorderedSinkErrorFormat, "the output's columns or format need all of them first", "add --columns or --output-format json, or ")
	}
	return nil
}

// trackJoinReordering updates b.reorderingJoinStage for a query. A join may change the order of the records, so the
// stage's name is recorded. A query that sorts or groups makes the earlier order irrelevant, so the name is cleared.
func (b *stageBuilder) trackJoinReordering(query sqlsplit.Traits) {
	if query.SortsOrGroups {
		b.reorderingJoinStage = ""
	} else if query.HasJoinOrSubquery {
		b.reorderingJoinStage = b.stageName
	}
}

// checkDeleteOrdering refuses a job in which a delete could overtake other changes to the same key. For example, a LEFT
// JOIN returns the unmatched records last, and most deletes are unmatched. If a stream's upserts could be
// reordered, it only warns, because each key may occur just once.
func (b *stageBuilder) checkDeleteOrdering() error {
	if b.sinkTraits.CommitMode != connectorspec.CommitRows || b.reorderingJoinStage == "" {
		return nil
	}
	if !b.sinkTraits.DeletesByKey {
		if b.sinkTraits.UpsertsByKey && b.spec.GetFollow() != nil && b.grouping == nil {
			b.addNote(note.JoinReorders.New("stage", b.reorderingJoinStage))
		}
		return nil
	}
	return processor.Fatal("stage %s: a join or a subquery can put a delete before or after other changes of its key: "+
		"read batch in place of input, and sort it, as in FROM batch LEFT JOIN … ORDER BY kafka_offset", b.reorderingJoinStage)
}

// checkUnorderedStream refuses sink.unordered unless each record's results depend on that record alone.
func (b *stageBuilder) checkUnorderedStream(stream *workpb.StreamStep) error {
	switch {
	case !b.spec.GetSink().GetUnordered():
	case len(stream.GetKept()) > 0:
		return processor.Fatal(unorderedSinkErrorFormat, "the stream combines records", "")
	case slices.ContainsFunc(stream.GetRows(), jobspec.TakesManyRecordsPerCall):
		return processor.Fatal(unorderedSinkErrorFormat, "a step of the stream takes whole batches", "give it one record at a time, as with --each-line, or ")
	}
	return nil
}
