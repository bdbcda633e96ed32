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

// Stages returns all stages of a job in order. Each repeat stage is followed by the stages nested in it.
func Stages(spec *pb.JobSpec) []*pb.Stage {
	var all []*pb.Stage
	for _, s := range spec.GetStages() {
		all = append(append(all, s), s.GetRepeat().GetStages()...)
	}
	return all
}

// Queries returns pointers to all fields of a job that hold an SQL query.
func Queries(spec *pb.JobSpec) (queries []*string) {
	for _, s := range Stages(spec) {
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
	nestedRepeat     = "is inside another repeat"
	nestedRepeatHint = "iterations can follow each other, but can't be nested"
)

// isNestedRepeat reports whether a path names a repeat stage inside another repeat stage.
func isNestedRepeat(path string) bool {
	return strings.Contains(path, ".repeat.stages[") && strings.HasSuffix(path, "].repeat")
}

// placedStage is a stage with its path in the job file.
type placedStage struct {
	*pb.Stage
	at string
}

// stages checks each stage, and the names by which stages refer to each other. Names inside queries are checked
// later, by the planner.
func (c *checker) stages(spec *pb.JobSpec) {
	const processors = "list the processing steps, each with one of sql, command, python and function"
	if len(spec.GetStages()) == 0 {
		c.add("stages", "are missing", processors)
	}
	var all []placedStage
	for i, stage := range firstStages(spec.GetStages()) {
		at := fmt.Sprintf("stages[%d]", i)
		all = append(all, placedStage{stage, at})
		for j, inner := range firstStages(stage.GetRepeat().GetStages()) {
			all = append(all, placedStage{inner, fmt.Sprintf("%s.repeat.stages[%d]", at, j)})
		}
		if r := stage.GetRepeat(); r != nil && len(r.GetStages()) == 0 {
			c.add(at+".repeat.stages", "are missing", processors)
		}
	}
	if len(all) > MaxStages && len(spec.GetStages()) <= MaxStages {
		c.add("stages", "are too many", fmt.Sprintf("at most %d, with the stages of each repeat", MaxStages))
	}
	all = firstStages(all)
	for i, stage := range all {
		c.stage(stage.at, stage.Stage)
		c.invocations(stage.at, spec, stage.Stage)
		c.pythonState(spec, stage, all[:i])
		c.stageName(spec, all, i)
		c.reads(spec, all, i)
		c.repeat(stage)
	}
	if len(all) > 0 && all[0].GetExchange() == pb.Exchange_EXCHANGE_COLLECT {
		c.add("stages[0].exchange", "is collect", "the first stage reads the source; for one batch, set batch.batches: 1")
	}
}

// firstStages returns the first MaxStages stages. A longer list is already reported as a fault, and checking its
// names would take quadratic time.
func firstStages[T any](stages []T) []T { return stages[:min(len(stages), MaxStages)] }

// stageName checks that a stage's name is not already in use. As in SQL, case doesn't matter.
func (c *checker) stageName(spec *pb.JobSpec, all []placedStage, i int) {
	name := all[i].GetName()
	at := all[i].at + ".name"
	switch first := stageIndex(all, name); {
	case name == "":
	case first < i:
		c.add(at, "is "+quoted(name), all[first].at+" has that name already")
	case spec.GetFollow() != nil: // a stream's queries can't refer to stages, so no other name can conflict
	case IsInputName(name):
		c.add(at, "is "+quoted(name), "queries use that name for their input; choose another")
	case HasTable(spec, name):
		c.add(at, "is "+quoted(name), "a table has that name already")
	}
}

// reads checks that a stage reads the source, a table or an earlier stage.
func (c *checker) reads(spec *pb.JobSpec, all []placedStage, i int) {
	name := all[i].GetReads()
	at := all[i].at + ".reads"
	index := stageIndex(all, name)
	isSource := sqlname.Equal(name, SourceName)
	switch chained := i == 0 && isSource || i > 0 && index == i-1; {
	case name == "", chained:
	case index == i:
		c.add(at, "names its own stage", "leave it out, or name an earlier stage")
	case index > i:
		c.add(at, fmt.Sprintf("is %s, which runs later", quoted(name)), "move "+all[index].at+" before this stage")
	case index < 0 && !isSource && !HasTable(spec, name):
		known := append(slices.Sorted(maps.Keys(spec.GetTables())), SourceName)
		for _, s := range all[:i] {
			if s.GetName() != "" {
				known = append(known, s.GetName())
			}
		}
		c.add(at, fmt.Sprintf("is %s, but no stage or table has that name", quoted(name)), DidYouMean(name, known, "it can read "+strings.Join(known, ", ")))
	case spec.GetFollow() != nil:
		c.add(at, "is "+quoted(name), "in a stream, each stage reads the previous one; leave it out")
	}
}

func (c *checker) repeat(stage placedStage) {
	r := stage.GetRepeat()
	at := stage.at + ".repeat"
	if r == nil || isNestedRepeat(at) {
		return
	}
	c.blank(at+".until", r.GetUntil())
	if r.GetMaxRounds() == 0 {
		c.add(at+".max_rounds", "is missing", "the most rounds to run, such as 50")
	}
}

func stageIndex(stages []placedStage, name string) int {
	return slices.IndexFunc(stages, func(s placedStage) bool { return sqlname.Equal(s.GetName(), name) })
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
