package planner

import (
	"context"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// stored is a table whose records are the outputs of earlier stages.
type stored struct {
	// stages are the stages' numbers, from 1.
	stages []uint32
	// bytes is the estimated size of the outputs.
	bytes int64
}

// store registers the outputs of stages as a table that later queries can name. The name must be new. The given
// columns have the table's true types, although the outputs hold them in the types that derive.Carry chooses.
func (b *builder) store(ctx context.Context, name string, columns []*workpb.Column, s stored) error {
	if err := b.startSQL(ctx); err != nil {
		return err
	}
	t := &workpb.Table{Name: name, Columns: columns, OfStages: true}
	b.tables = append(b.tables, t)
	b.stored[sqlname.Fold(name)] = s
	return b.queries.Know(ctx, t)
}

// broadcast lets every batch of the current stage read all of a stored table, unless the stage has
// its own Read of that name.
func (b *builder) broadcast(name string) {
	stage := b.open()
	s := b.stored[sqlname.Fold(name)]
	if slices.ContainsFunc(stage.GetReads(), func(r *workpb.StageRead) bool { return sqlname.Equal(r.GetTable(), name) }) {
		return
	}
	// A stage's first Read is its input. This stage reads the previous stage implicitly, so add that Read first.
	if len(stage.GetReads()) == 0 && stage.GetInput() == workpb.StageInput_STAGE_INPUT_COLLECT {
		stage.Reads = []*workpb.StageRead{{Stages: []uint32{uint32(len(b.stages) - 1)}, Mode: workpb.ReadMode_READ_MODE_ALL}}
	}
	stage.Reads = append(stage.Reads, &workpb.StageRead{Stages: slices.Clone(s.stages), Mode: workpb.ReadMode_READ_MODE_ALL, Table: name})
}
