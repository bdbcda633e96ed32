package planner

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

const cantBeUnordered = "results can't come as the runs or calls end, because %s: %sleave out the job's sink.unordered"

func isUsersCode(s *workpb.Step) bool {
	return s.GetCommand() != nil || s.GetPython() != nil || s.GetFunction() != nil
}

// checkUnordered refuses sink.unordered if a later stage holds the results back.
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

// trackOrder notes what a query does to the order of the records.
func (b *builder) trackOrder(query derive.Traits) {
	if query.Arranges {
		b.joinedIn = ""
	} else if query.Joins {
		b.joinedIn = b.name
	}
}

// checkDeletes refuses a job in which a delete could overtake other changes to the same key. For example, a LEFT
// JOIN returns the unmatched records last, and most deletes are unmatched. A stream's upserts get only a warning,
// because their keys may be unique.
func (b *builder) checkDeletes() error {
	to := b.spec.GetSink().GetPostgres()
	if to == nil || b.joinedIn == "" {
		return nil
	}
	if to = jobspec.ResolvePostgres(to); to.GetDelete() == "" {
		if len(to.GetKey()) > 0 && b.spec.GetFollow() != nil && b.groups == nil {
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
