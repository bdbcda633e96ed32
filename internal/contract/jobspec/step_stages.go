package jobspec

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
)

// SourceName is the value of a stage's `reads` that means the job's source.
const SourceName = "input"

// FlattenedStages returns all stages of a job in order. Each repeat stage is followed by the stages nested in it.
func FlattenedStages(spec *pb.JobSpec) []*pb.Stage {
	var all []*pb.Stage
	for _, s := range spec.GetStages() {
		all = append(append(all, s), s.GetRepeat().GetStages()...)
	}
	return all
}

// SQLQueryFields returns pointers to all fields of a job that hold an SQL query.
func SQLQueryFields(spec *pb.JobSpec) (queries []*string) {
	for _, s := range FlattenedStages(spec) {
		switch p := s.GetProcessor().(type) {
		case *pb.Stage_Sql:
			queries = append(queries, &p.Sql)
		case *pb.Stage_Repeat:
			if p.Repeat.GetUntil() != "" {
				queries = append(queries, &p.Repeat.Until)
			}
		}
	}
	return queries
}

const (
	nestedRepeatProblem = "is inside another repeat"
	nestedRepeatHint    = "iterations can follow each other, but can't be nested"
)

// isNestedRepeat reports whether a path names a repeat stage inside another repeat stage.
func isNestedRepeat(path string) bool {
	return strings.Contains(path, ".repeat.stages[") && strings.HasSuffix(path, "].repeat")
}

// stageWithPath is a stage with its path in the job file.
type stageWithPath struct {
	*pb.Stage
	path string
}

// checkStages checks each stage, and the names by which stages refer to each other. Names inside queries are checked
// later, by the planner.
func (c *specChecker) checkStages(spec *pb.JobSpec) {
	const processors = "list the processing steps, each with one of sql, command, python and function"
	if len(spec.GetStages()) == 0 {
		c.addError("stages", "are missing", processors)
	}

	// Flatten the stages, so that those inside a repeat are checked like the others.
	var all []stageWithPath
	for i, stage := range truncateToMaxStages(spec.GetStages()) {
		at := fmt.Sprintf("stages[%d]", i)
		all = append(all, stageWithPath{stage, at})
		for j, inner := range truncateToMaxStages(stage.GetRepeat().GetStages()) {
			all = append(all, stageWithPath{inner, fmt.Sprintf("%s.repeat.stages[%d]", at, j)})
		}
		if r := stage.GetRepeat(); r != nil && len(r.GetStages()) == 0 {
			c.addError(at+".repeat.stages", "are missing", processors)
		}
	}
	if len(all) > MaxStages && len(spec.GetStages()) <= MaxStages {
		c.addError("stages", "are too many", fmt.Sprintf("at most %d, with the stages of each repeat", MaxStages))
	}

	all = truncateToMaxStages(all)
	for i, stage := range all {
		c.checkStage(stage.path, stage.Stage)
		c.checkPlaceholders(stage.path, spec, stage.Stage)
		c.checkStatefulPython(spec, stage, all[:i])
		c.checkStageName(spec, all, i)
		c.checkStageInput(spec, all, i)
		c.checkRepeatStage(stage)
	}

	if len(all) > 0 && all[0].GetExchange() == pb.Exchange_EXCHANGE_COLLECT {
		c.addError("stages[0].exchange", "is collect", "the first stage reads the source; for one batch, set batch.batches: 1")
	}
}

// truncateToMaxStages returns the first MaxStages stages. A longer list is already reported as a fault, and checking
// its names would take quadratic time.
func truncateToMaxStages[T any](stages []T) []T { return stages[:min(len(stages), MaxStages)] }

// checkStageName checks that a stage's name is not already in use. As in SQL, case doesn't matter.
func (c *specChecker) checkStageName(spec *pb.JobSpec, all []stageWithPath, i int) {
	name := all[i].GetName()
	at := all[i].path + ".name"
	switch first := stageIndex(all, name); {
	case name == "":
	case first < i:
		c.addError(at, "is "+quoteTruncated(name), all[first].path+" has that name already")
	case spec.GetFollow() != nil: // a stream's queries can't refer to stages, so no other name can conflict
	case IsStageInputAlias(name):
		c.addError(at, "is "+quoteTruncated(name), "queries use that name for their input; choose another")
	case HasTable(spec, name):
		c.addError(at, "is "+quoteTruncated(name), "a table has that name already")
	}
}

// checkStageInput checks that a stage reads the source, a table or an earlier stage.
func (c *specChecker) checkStageInput(spec *pb.JobSpec, all []stageWithPath, i int) {
	name := all[i].GetReads()
	at := all[i].path + ".reads"
	index := stageIndex(all, name)
	isSource := sqlname.Equal(name, SourceName)
	namesDefaultInput := i == 0 && isSource || i > 0 && index == i-1

	switch {
	case name == "", namesDefaultInput: // always valid
	case index == i:
		c.addError(at, "names its own stage", "leave it out, or name an earlier stage")
	case index > i:
		c.addError(at, fmt.Sprintf("is %s, which runs later", quoteTruncated(name)), "move "+all[index].path+" before this stage")
	case index < 0 && !isSource && !HasTable(spec, name):
		known := append(slices.Sorted(maps.Keys(spec.GetTables())), SourceName)
		for _, s := range all[:i] {
			if s.GetName() != "" {
				known = append(known, s.GetName())
			}
		}
		c.addError(at, fmt.Sprintf("is %s, but no stage or table has that name", quoteTruncated(name)),
			DidYouMean(name, known, "it can read "+strings.Join(known, ", ")))
	case spec.GetFollow() != nil:
		c.addError(at, "is "+quoteTruncated(name), "in a stream, each stage reads the previous one; leave it out")
	}
}

func (c *specChecker) checkRepeatStage(stage stageWithPath) {
	r := stage.GetRepeat()
	at := stage.path + ".repeat"
	if r == nil || isNestedRepeat(at) {
		return
	}
	c.checkNotBlank(at+".until", r.GetUntil())
	if r.GetMaxRounds() == 0 {
		c.addError(at+".max_rounds", "is missing", "the most rounds to run, such as 50")
	}
}

func stageIndex(stages []stageWithPath, name string) int {
	return slices.IndexFunc(stages, func(s stageWithPath) bool { return sqlname.Equal(s.GetName(), name) })
}

// HasTable reports whether a job has a named table.
func HasTable(spec *pb.JobSpec, name string) bool {
	for table := range spec.GetTables() {
		if sqlname.Equal(table, name) {
			return true
		}
	}
	return false
}
