package planner

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A query may need an earlier stage's output partitioned by a key. The planner first adds a copy stage for that,
// which reads the output and writes it again with the key. Once all readers are known, the planner lets the
// earlier stage write the key itself, if possible. All queries that need this key then read that stage's
// partitions directly, and their copy stages are removed.

// removeRedundantShuffles removes the stages that only copy an output to partition it by a key, wherever another output
// can provide the same key.
func (b *stageBuilder) removeRedundantShuffles() {
	if len(b.repartitionKeysByStage) == 0 {
		return
	}
	for n := uint32(1); int(n) < len(b.stages); n++ {
		b.pushShuffleKeyIntoWriters(b.coPartitionedStages(n))
		b.deduplicateRepartitions(n)
	}
	var needed []*workpb.StagePlan
	for i, stage := range b.stages {
		if b.repartitionKeysByStage[stage] == "" || len(b.downstreamStages(uint32(i+1))) > 0 {
			needed = append(needed, stage)
		}
	}
	b.reorderStages(needed)
}

// coPartitionedStages returns the stages whose outputs must have the same key as the output of stage n. If n writes an
// iteration's state, the result is both stages that write this state. Otherwise it is just n.
func (b *stageBuilder) coPartitionedStages(n uint32) []uint32 {
	for _, step := range b.repeatSteps() {
		if n == step.GetBefore() || n == step.GetAfter() {
			return []uint32{step.GetBefore(), step.GetAfter()}
		}
	}
	return []uint32{n}
}

// removableRepartitions returns the stages that only copy the given stage's output to add a key, and that may be
// removed. A copy stage after a ReplanStep must stay. Removing it would change the stages before the ReplanStep, and a
// new plan, which may not have that copy, must begin with the same stages.
func (b *stageBuilder) removableRepartitions(from uint32) []uint32 {
	return slices.DeleteFunc(b.downstreamStages(from), func(n uint32) bool {
		stage := b.stages[n-1]
		readers := b.downstreamStages(n)
		onlyCopies := b.repartitionKeysByStage[stage] != "" && len(stage.GetSteps()) == 1 && len(b.upstreamStages(n)) == 1
		return !onlyCopies || len(readers) == 0 || b.replansBetween(from, lastOf(readers))
	})
}

// replansBetween reports whether the job may be planned again after the first given stage, and before the second
// one ends.
func (b *stageBuilder) replansBetween(from, to uint32) bool {
	return slices.ContainsFunc(b.stages[from:to], func(s *workpb.StagePlan) bool {
		return len(s.GetSteps()) > 0 && s.GetSteps()[0].GetReplan() != nil
	})
}

// pushShuffleKeyIntoWriters makes the stages that write a table partition their output by a key, so that the stages
// that copy the table just to add this key can be removed. It chooses the key that most of those copy stages use.
func (b *stageBuilder) pushShuffleKeyIntoWriters(writers []uint32) {
	byKey := map[string][]uint32{}
	key := ""
	for _, w := range writers {
		for _, n := range b.removableRepartitions(w) {
			own := b.repartitionKeysByStage[b.stages[n-1]]
			byKey[own] = append(byKey[own], n)
			if len(byKey[own]) > len(byKey[key]) {
				key = own
			}
		}
	}
	if key == "" {
		return
	}

	// Collect the readers that don't need the key. The list grows from one writer to the next, because a stage
	// that reads an iteration's state before a round also gets the state that the round writes.
	var others []uint32
	for _, w := range writers {
		others = slices.DeleteFunc(append(others, b.downstreamStages(w)...), func(n uint32) bool { return slices.Contains(byKey[key], n) })
		if !b.canPartitionOutput(w, others) {
			return
		}
	}

	for _, w := range writers {
		query := finalSQLStep(b.stages[w-1])
		query.Query, query.Result = sqlsplit.WithPartitionColumn(query.GetQuery(), query.GetResult(), key)
		query.OnlySelects = false
		b.stages[w-1].Output = workpb.OutputKind_OUTPUT_KIND_KEYED
	}
	for _, n := range byKey[key] {
		b.redirectReaders(n, b.upstreamStages(n)[0])
	}
}

// canPartitionOutput reports whether stage n can sort its outputs by a key. The argument others lists the stage's
// readers that don't need the key.
func (b *stageBuilder) canPartitionOutput(n uint32, others []uint32) bool {
	stage := b.stages[n-1]
	plain := stage.GetOutput() == workpb.OutputKind_OUTPUT_KIND_ARROW && stage.GetCombine() == nil && stage.PrefixLimit == nil
	if !plain || stage.GetCalls() != nil || len(finalSQLStep(stage).GetResult()) == 0 {
		return false
	}
	return len(others) == 0 || b.hasArbitraryRowOrder(n)
}

// hasArbitraryRowOrder reports whether a stage's records are in the order of a hash exchange, which is arbitrary.
func (b *stageBuilder) hasArbitraryRowOrder(n uint32) bool {
	stage := b.stages[n-1]
	isOther := func(step *workpb.Step) bool { return step.GetSql() == nil }
	if stage.GetInput() != workpb.StageInput_STAGE_INPUT_PARTITIONS || slices.ContainsFunc(stage.GetSteps(), isOther) {
		return false
	}
	return stage.GetReads()[0].GetMode() == workpb.ReadMode_READ_MODE_HASH
}

// deduplicateRepartitions looks at the stages that copy one stage's output to add a key. If an earlier copy has the
// same key and all the needed columns, it replaces the later copy.
func (b *stageBuilder) deduplicateRepartitions(from uint32) {
	copies := b.removableRepartitions(from)
	for i, n := range copies {
		covers := func(earlier uint32) bool { return b.subsumesRepartition(b.stages[earlier-1], b.stages[n-1]) }
		if at := slices.IndexFunc(copies[:i], covers); at >= 0 {
			b.redirectReaders(n, copies[at])
		}
	}
}

// subsumesRepartition reports whether the first copy of a table can replace the second, because it has the same key and
// all its columns.
func (b *stageBuilder) subsumesRepartition(one, other *workpb.StagePlan) bool {
	lacks := func(c *workpb.Column) bool {
		return format.FindColumn(finalSQLStep(one).GetResult(), c.GetName()) == nil
	}
	return b.repartitionKeysByStage[one] == b.repartitionKeysByStage[other] && !slices.ContainsFunc(finalSQLStep(other).GetResult(), lacks)
}

// redirectReaders makes the readers of one stage read another stage instead. The column order may differ, because
// queries find their columns by name.
func (b *stageBuilder) redirectReaders(from, to uint32) {
	for _, n := range b.downstreamStages(from) {
		b.stages[n-1].Reads = b.stageReads(n)
		for _, read := range b.stages[n-1].GetReads() {
			if at := slices.Index(read.GetStages(), from); at >= 0 {
				read.Stages[at] = to
			}
		}
	}
}

// finalSQLStep returns a stage's last step if it is a query, and otherwise nil.
func finalSQLStep(stage *workpb.StagePlan) *workpb.SqlStep { return lastOf(stage.GetSteps()).GetSql() }
