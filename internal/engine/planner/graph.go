package planner

import (
	"cmp"
	"slices"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file resolves the names in a job's stages to a graph. By default, each stage reads the previous one. A stage can
// instead name its input with `reads`, and a query can name earlier stages and tables in its FROM clauses. Stages can
// refer only to earlier stages, so their order in the job is a topological order.

// jobNode is the source, a table or a stage in the graph of a job file.
type jobNode struct {
	// name identifies the node in messages. For an unnamed stage, it is the stage's number.
	name  string
	stage *pb.Stage     // nil for the source and for a table
	table *workpb.Table // nil unless the node is a table of files
	// inputCandidates are the candidates for the stage's input. The largest of them is chosen.
	inputCandidates []*jobNode
	// readsInputByName means that the query refers to its input by name, and not as `input`.
	readsInputByName bool
	// dependencies are all nodes that the stage reads.
	dependencies []*jobNode
	// queryAnalysis says how the stage's query can be split. It is set when the query is added to a finite job.
	queryAnalysis *sqlsplit.SplitPlan
	// pipelinedQuery is set if the stage is a query over undeclared results that doesn't wait until all their columns
	// are known. It is the query's step.
	pipelinedQuery *workpb.SqlStep
	coverage       inputCoverage
	// stableColumns marks the columns whose values, once they appear in one run's result, appear in all later results;
	// see sqlsplit.StableColumns. It is set if the node's records are computed from totals.
	stableColumns []bool
	// columnTrends says how each column changes when a stream updates a group; see stageBuilder.checkRowsStay.
	columnTrends []logicalplan.Trend
	// currentTimeUse describes how the stage's query depends on the current time. It is set only in an incremental job
	// or a stream.
	currentTimeUse sqlsplit.ClockUse
	// readerCount counts the reads of the node by later stages.
	readerCount int
	// loopBody holds the stages of one round of a repeat.
	loopBody []*jobNode
	// loopCondition is the `until` query that ends the repeat. It may be nil.
	loopCondition *jobNode
	// isInLoop means that the node belongs to a repeat's loopBody, or is its loopCondition.
	isInLoop bool
	nodeOutput
}

// isAggregateOrLimit reports whether the stage is a query that aggregates or limits its input.
func (n *jobNode) isAggregateOrLimit() bool {
	return n.queryAnalysis != nil && n.queryAnalysis.Kind == sqlsplit.PartialMerge
}

// jobGraph connects the stages of a job with the nodes that they read.
type jobGraph struct {
	source *jobNode
	// stages are the top-level stages, in order.
	stages []*jobNode
	// hasBranches means that the stages form more than a simple chain from the source.
	hasBranches bool
	// hasLoop means that a stage is an iteration.
	hasLoop bool

	nodesByName       map[string]*jobNode // the tables and the stages so far, by lower-case name
	stageNames        []string            // the names of all stages, in lower case
	isStream          bool
	tableNamesInQuery func(query string) ([]string, error) // returns the names of a query's tables
}

// newJobGraph builds the graph of a job's stages, by resolving the names that each stage reads. The spec must have
// passed jobspec.Check.
func newJobGraph(spec *pb.JobSpec, tables []*workpb.Table, reads func(query string) ([]string, error)) (*jobGraph, error) {
	g := &jobGraph{
		source:            &jobNode{name: jobspec.SourceName},
		nodesByName:       map[string]*jobNode{},
		isStream:          spec.GetFollow() != nil,
		tableNamesInQuery: reads,
	}
	if spec.GetIncremental() {
		g.source.coverage = coversNewInput
	}
	for _, t := range tables {
		g.nodesByName[sqlname.FoldCase(t.GetName())] = &jobNode{name: t.GetName(), table: t}
	}
	for _, s := range jobspec.FlattenedStages(spec) {
		g.stageNames = append(g.stageNames, sqlname.FoldCase(s.GetName()))
	}

	var err error
	g.stages, err = g.addStages(spec.GetStages(), g.source, "")
	if err != nil {
		return nil, err
	}
	if g.source.readerCount == 0 {
		return nil, processor.Fatal("no stage reads the job's input: write FROM input in the first query, add `reads: input` to a stage, or leave the input out")
	}
	return g, checkStagesHaveReaders(g.stages)
}

// addStages adds a list of stages. An unnamed stage is named by the prefix and its number.
func (g *jobGraph) addStages(stages []*pb.Stage, previous *jobNode, prefix string) ([]*jobNode, error) {
	var nodes []*jobNode
	for i, s := range stages {
		n, err := g.addStage(s, cmp.Or(s.GetName(), prefix+strconv.Itoa(i+1)), previous)
		if err != nil {
			return nil, err
		}
		nodes = append(nodes, n)
		previous = n
	}
	return nodes, nil
}

// addStage adds one stage. If the stage is a repeat, it also adds the stages of its round.
func (g *jobGraph) addStage(s *pb.Stage, name string, previous *jobNode) (n *jobNode, err error) {
	n = &jobNode{name: name, stage: s}
	if err := g.resolveInputs(n, previous); err != nil {
		return nil, err
	}
	if s.GetName() != "" && !g.isStream {
		g.nodesByName[sqlname.FoldCase(name)] = n
	}
	if s.GetRepeat() == nil {
		return n, nil
	}

	n.loopBody, err = g.addStages(s.GetRepeat().GetStages(), n, name+".")
	if err != nil {
		return nil, err
	}
	for _, inner := range n.loopBody {
		inner.isInLoop = true
	}
	if query := s.GetRepeat().GetUntil(); query != "" {
		n.loopCondition, err = g.addStage(&pb.Stage{Processor: &pb.Stage_Sql{Sql: query}}, name+".until", lastOf(n.loopBody))
		if err != nil {
			return nil, err
		}
		n.loopCondition.isInLoop = true
	}

	g.hasBranches = true
	g.hasLoop = true
	// Forget the readers inside the round. The final state must have a reader after the repeat.
	n.readerCount = 0
	return n, checkStagesHaveReaders(n.loopBody)
}

// resolveInputs finds the nodes that a stage reads.
func (g *jobGraph) resolveInputs(n, previous *jobNode) error {
	named, readsInput, err := g.referencedNodes(n)
	if err != nil {
		return err
	}

	input := previous
	reads := sqlname.FoldCase(n.stage.GetReads())
	if reads == jobspec.SourceName {
		input = g.source
	} else if known := g.nodesByName[reads]; known != nil && !g.isStream {
		input = known
	}

	// A query that never mentions `input` takes its input from the nodes that it names.
	n.inputCandidates = []*jobNode{input}
	n.readsInputByName = !readsInput && !g.isStream && len(named) > 0
	n.dependencies = slices.Clone(named)
	switch {
	case !n.readsInputByName:
		n.dependencies = append(n.dependencies, input)
		input.readerCount++
	case reads == "":
		n.inputCandidates = named
	case !slices.Contains(named, input):
		return processor.Fatal("stage %s reads %s, but its query doesn't: write FROM input, or leave out `reads`", n.name, input.name)
	}

	for _, other := range named {
		other.readerCount++
		g.hasBranches = g.hasBranches || other.stage != nil
	}
	g.hasBranches = g.hasBranches || n.readsInputByName || input != previous
	return nil
}

// referencedNodes returns the stages and tables that a stage's query refers to by name. It also reports whether the
// query reads the table `input`.
func (g *jobGraph) referencedNodes(n *jobNode) (named []*jobNode, readsInput bool, err error) {
	tables, err := g.tableNamesInQuery(n.stage.GetSql())
	for _, table := range tables {
		name := sqlname.FoldCase(table)
		switch known := g.nodesByName[name]; {
		case jobspec.IsStageInputAlias(name):
			readsInput = true
		case slices.Contains(named, known): // named twice
		case known != nil:
			named = append(named, known)
		case name == "" || !slices.Contains(g.stageNames, name): // not a stage; DuckDB resolves or rejects the name
		case g.isStream:
			return nil, false, processor.Fatal("stage %s: in a stream, a query can't name the stage %s: FROM input reads the previous stage", n.name, table)
		default:
			return nil, false, processor.Fatal("stage %s: its query names the stage %s, which has not run yet: a stage can read only earlier stages", n.name, table)
		}
	}
	return named, readsInput, err
}

// checkStagesHaveReaders checks that every stage of a list, except the last, is read by some other stage.
func checkStagesHaveReaders(nodes []*jobNode) error {
	for _, n := range nodes[:max(len(nodes)-1, 0)] {
		if n.readerCount == 0 {
			return processor.Fatal("nothing reads stage %s, and only the last stage gives the result: read it in a later stage, or remove it", n.name)
		}
	}
	return nil
}
