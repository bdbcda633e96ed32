package planner

import (
	"cmp"
	"slices"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// node is the source, a table or a stage in the graph of a job file.
type node struct {
	// name identifies the node in messages. For an unnamed stage, it is the stage's number.
	name  string
	stage *pb.Stage     // nil for the source and for a table
	table *workpb.Table // nil unless the node is a table of files
	// inputs are the candidates for the stage's input. The largest of them is chosen.
	inputs []*node
	// byName means that the query refers to its input by name, and not as `input`.
	byName bool
	// reads are all nodes that the stage reads.
	reads []*node
	// derived is the derivation of the stage's query. It is set when the query is added to a finite job.
	derived *derive.Derivation
	// flowing is set if the stage is a query over undeclared results that doesn't wait until all their columns are
	// known. It is the query's step.
	flowing *workpb.SqlStep
	covers  coverage
	// lasting marks the columns whose values, once they appear in one run's result, appear in all later results;
	// see derive.Lasting. It is set if the node's records are computed from totals.
	lasting []bool
	// clock describes how the stage's query depends on the current time. It is set only in an incremental job.
	clock derive.ClockUse
	// readers counts the reads of the node by later stages.
	readers int
	// round holds the stages of one round of a repeat, and until is the query that ends the repeat. The field
	// until may be nil.
	round []*node
	until *node
	output
}

// merges reports whether the stage is a query that aggregates or limits its input.
func (n *node) merges() bool { return n.derived != nil && n.derived.Kind == derive.PartialMerge }

// graph connects the stages of a job with the nodes that they read.
type graph struct {
	source *node
	// stages are the top-level stages, in order.
	stages []*node
	// branches means that the stages form more than a simple chain from the source.
	branches bool
	// repeats means that a stage is an iteration.
	repeats bool

	known  map[string]*node // the tables and the stages so far, by lower-case name
	names  []string         // the names of all stages, in lower case
	stream bool
	reads  func(query string) ([]string, error) // returns the names of a query's tables
}

// newGraph builds the graph of a job's stages, by resolving the names that each stage reads. The spec must have
// passed jobspec.Check.
func newGraph(spec *pb.JobSpec, tables []*workpb.Table, reads func(query string) ([]string, error)) (*graph, error) {
	g := &graph{source: &node{name: jobspec.SourceName}, known: map[string]*node{}, stream: spec.GetFollow() != nil, reads: reads}
	if spec.GetIncremental() {
		g.source.covers = newInput
	}
	for _, t := range tables {
		g.known[sqlname.Fold(t.GetName())] = &node{name: t.GetName(), table: t}
	}
	for _, s := range jobspec.Stages(spec) {
		g.names = append(g.names, sqlname.Fold(s.GetName()))
	}
	var err error
	g.stages, err = g.addAll(spec.GetStages(), g.source, "")
	if err != nil {
		return nil, err
	}
	if g.source.readers == 0 {
		return nil, processor.Fatal("no stage reads the job's input: write FROM input in the first query, add `reads: input` to a stage, or leave the input out")
	}
	return g, checkRead(g.stages)
}

// addAll adds a list of stages. An unnamed stage is named by the prefix and its number.
func (g *graph) addAll(stages []*pb.Stage, previous *node, prefix string) (nodes []*node, err error) {
	for i, s := range stages {
		if previous, err = g.add(s, cmp.Or(s.GetName(), prefix+strconv.Itoa(i+1)), previous); err != nil {
			return nil, err
		}
		nodes = append(nodes, previous)
	}
	return nodes, nil
}

// add adds one stage. If the stage is a repeat, it also adds the stages of its round.
func (g *graph) add(s *pb.Stage, name string, previous *node) (n *node, err error) {
	n = &node{name: name, stage: s}
	if err := g.connect(n, previous); err != nil {
		return nil, err
	}
	if s.GetName() != "" && !g.stream {
		g.known[sqlname.Fold(name)] = n
	}
	if s.GetRepeat() == nil {
		return n, nil
	}
	n.round, err = g.addAll(s.GetRepeat().GetStages(), n, name+".")
	if err != nil {
		return nil, err
	}
	if query := s.GetRepeat().GetUntil(); query != "" {
		n.until, err = g.add(&pb.Stage{Processor: &pb.Stage_Sql{Sql: query}}, name+".until", lastOf(n.round))
		if err != nil {
			return nil, err
		}
	}
	g.branches = true
	g.repeats = true
	// Forget the readers inside the round. The final state must have a reader after the repeat.
	n.readers = 0
	return n, checkRead(n.round)
}

// connect finds the nodes that a stage reads.
func (g *graph) connect(n, previous *node) error {
	named, readsInput, err := g.namedBy(n)
	if err != nil {
		return err
	}
	input := previous
	reads := sqlname.Fold(n.stage.GetReads())
	if reads == jobspec.SourceName {
		input = g.source
	} else if known := g.known[reads]; known != nil && !g.stream {
		input = known
	}
	n.inputs = []*node{input}
	n.byName = !readsInput && !g.stream && len(named) > 0
	n.reads = slices.Clone(named)
	switch {
	case !n.byName:
		n.reads = append(n.reads, input)
		input.readers++
	case reads == "":
		n.inputs = named
	case !slices.Contains(named, input):
		return processor.Fatal("stage %s reads %s, but its query doesn't: write FROM input, or leave out `reads`", n.name, input.name)
	}
	for _, other := range named {
		other.readers++
		g.branches = g.branches || other.stage != nil
	}
	g.branches = g.branches || n.byName || input != previous
	return nil
}

// namedBy returns the stages and tables that a stage's query refers to by name. It also reports whether the query
// reads the table `input`.
func (g *graph) namedBy(n *node) (named []*node, readsInput bool, err error) {
	tables, err := g.reads(n.stage.GetSql())
	for _, table := range tables {
		name := sqlname.Fold(table)
		switch known := g.known[name]; {
		case jobspec.IsInputName(name):
			readsInput = true
		case slices.Contains(named, known):
		case known != nil:
			named = append(named, known)
		case name == "" || !slices.Contains(g.names, name):
		case g.stream:
			return nil, false, processor.Fatal("stage %s: in a stream, a query can't name the stage %s: FROM input reads the previous stage", n.name, table)
		default:
			return nil, false, processor.Fatal("stage %s: its query names the stage %s, which has not run yet: a stage can read only earlier stages", n.name, table)
		}
	}
	return named, readsInput, err
}

// checkRead checks that every stage of a list, except the last, is read by some other stage.
func checkRead(nodes []*node) error {
	for _, n := range nodes[:max(len(nodes)-1, 0)] {
		if n.readers == 0 {
			return processor.Fatal("nothing reads stage %s, and only the last stage gives the result: read it in a later stage, or remove it", n.name)
		}
	}
	return nil
}
