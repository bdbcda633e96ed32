package planner

import (
	"slices"

	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const cantBeUnordered = "results can't come as the invocations or calls end, because %s: %sleave out the job's sink.unordered"

func isUsersCode(s *workpb.Step) bool {
	return s.GetCommand() != nil || s.GetPython() != nil || s.GetFunction() != nil
}

// checkUnordered refuses sink.unordered if a later stage waits for all results, so that they couldn't be delivered
// early anyway.
func (b *builder) checkUnordered() error {
	switch last := lastOf(b.stages); {
	case !b.spec.GetSink().GetUnordered():
	case slices.ContainsFunc(last.GetSteps(), isUsersCode) && last.PrefixLimit == nil:
	case lastOf(jobspec.Stages(b.spec)).GetSql() != "":
		return processor.Fatal(cantBeUnordered, "the query after them waits for all", "")
	case lastOf(jobspec.Stages(b.spec)).GetCommand() != "":
		return processor.Fatal(cantBeUnordered, "all outputs become one table", "write text, or JSON with --command-output json, or ")
	default:
		return processor.Fatal(cantBeUnordered, "the output's columns or format need all of them first", "add --columns or --output-format json, or ")
	}
	return nil
}

// trackOrder updates b.joinedIn for a query. A join may change the order of the records, so the stage's name is
// recorded. A query that sorts or groups makes the earlier order irrelevant, so the name is cleared.
func (b *builder) trackOrder(query derive.Traits) {
	if query.Arranges {
		b.joinedIn = ""
	} else if query.Joins {
		b.joinedIn = b.name
	}
}

// checkDeletes refuses a job in which a delete could overtake other changes to the same key. For example, a LEFT
// JOIN returns the unmatched records last, and most deletes are unmatched. If a stream's upserts could be
// reordered, it only warns, because each key may occur just once.
func (b *builder) checkDeletes() error {
	if b.writes.Commit != endpoint.Rows || b.joinedIn == "" {
		return nil
	}
	if !b.writes.Deletes {
		if b.writes.Upserts && b.spec.GetFollow() != nil && b.groups == nil {
			b.addNote(note.JoinReorders.New("stage", b.joinedIn))
		}
		return nil
	}
	return processor.Fatal("stage %s: a join or a subquery can put a delete before or after other changes of its key: "+
		"read batch in place of input, and sort it, as in FROM batch LEFT JOIN … ORDER BY kafka_offset", b.joinedIn)
}

// checkUnorderedStream refuses sink.unordered unless each record's results depend on that record alone.
func (b *builder) checkUnorderedStream(stream *workpb.StreamStep) error {
	switch {
	case !b.spec.GetSink().GetUnordered():
	case len(stream.GetKept()) > 0:
		return processor.Fatal(cantBeUnordered, "the stream combines records", "")
	case slices.ContainsFunc(stream.GetRows(), jobspec.TakesBatches):
		return processor.Fatal(cantBeUnordered, "a step of the stream takes whole batches", "give it one record at a time, as with --each-line, or ")
	}
	return nil
}
