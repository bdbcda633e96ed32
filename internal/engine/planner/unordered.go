package planner

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/jobspec"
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
