package advice

import (
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ForProcessOutOfMemory returns the remedy for a program or a Python function that has run out of memory.
func ForProcessOutOfMemory(step *workpb.Step) string {
	remedy := "declare how much with --memory"
	if step.GetNeeds().GetMemoryBytes() > 0 {
		remedy = "raise --memory"
	}
	if python := step.GetPython().GetOptions(); python.GetBatches() && len(python.GetGroupBy()) == 0 {
		return "lower --call-size, or " + remedy
	}
	return remedy
}

// ForQueryOutOfMemory returns the remedy for a query of the given stage that has run out of memory, or "" if no flag of
// the job helps. A flag helps only if it lets Millrace divide the stage further, because batches that can be divided
// have been split already.
func ForQueryOutOfMemory(spec *pb.JobSpec, stage *workpb.StagePlan) string {
	isOneBatch := stage.GetCut().GetRule() == workpb.CutRule_CUT_RULE_ONE
	hasPartitions := spec.GetBatch().GetPartitions() > 0
	infersColumns := func(step *workpb.Step) bool { return step.GetUnite() != nil }

	switch {
	case spec.GetFollow() != nil: // no flag divides a stream's stage
	case isOneBatch && slices.ContainsFunc(stage.GetSteps(), infersColumns):
		return "declare the previous step's --columns, so that the query can run in several batches, or raise --max-memory"
	case isOneBatch && !hasPartitions && slices.ContainsFunc(stage.GetSteps(), hasShuffleKey):
		return "divide it with --partitions N, or raise --max-memory"
	case hasPartitions && stage.GetInput() == workpb.StageInput_STAGE_INPUT_PARTITIONS:
		return "raise --partitions, or raise --max-memory"
	}
	return ""
}

// hasShuffleKey reports whether a step is a query that appears to group, join or sort its input. Without a key, there
// is nothing to partition by, as in a query that collects all rows in one list.
func hasShuffleKey(step *workpb.Step) bool {
	query := step.GetSql()
	if query.GetRecursive() {
		return false
	}
	if mayJoin := len(query.GetTables()) > 0; mayJoin {
		return true
	}

	readsInput := strings.Contains(query.GetQuery(), "batch") // the planner's name for the input
	isKeyword := func(word string) bool { return word == "BY" || word == "JOIN" || strings.Contains(word, "DISTINCT") }
	return readsInput && slices.ContainsFunc(strings.Fields(strings.ToUpper(query.GetQuery())), isKeyword)
}
