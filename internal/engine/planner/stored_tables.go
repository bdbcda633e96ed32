package planner

import (
	"context"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// storedTable is a table whose records are the outputs of earlier stages.
type storedTable struct {
	// writerStages are the stages' numbers, from 1.
	writerStages []uint32
	// estimatedBytes is the estimated size of the outputs.
	estimatedBytes int64
}

// registerStoredTable registers the outputs of stages as a table that later queries can name. The name must be new. The
// given columns have the table's true types, although the outputs hold them in the types that sqlsplit.CastToWireTypes
// chooses.
func (b *stageBuilder) registerStoredTable(ctx context.Context, name string, columns []*workpb.Column, s storedTable) error {
	if err := b.ensureSQLEngine(ctx); err != nil {
		return err
	}
	t := &workpb.Table{Name: name, Columns: columns, OfStages: true}
	b.tables = append(b.tables, t)
	b.storedTablesByName[sqlname.FoldCase(name)] = s
	return b.sqlEngine.DeclareTable(ctx, t)
}

// addBroadcastRead lets every batch of the current stage read all of a stored table, unless the stage has
// its own StageRead of that name.
func (b *stageBuilder) addBroadcastRead(name string) {
	stage := b.ensureStage()
	s := b.storedTablesByName[sqlname.FoldCase(name)]
	if slices.ContainsFunc(stage.GetReads(), func(r *workpb.StageRead) bool { return sqlname.Equal(r.GetTable(), name) }) {
		return
	}
	// A stage's first StageRead is its input. This stage reads the previous stage implicitly, so add that StageRead
	// first.
	if len(stage.GetReads()) == 0 && stage.GetInput() == workpb.StageInput_STAGE_INPUT_COLLECT {
		stage.Reads = []*workpb.StageRead{{Stages: []uint32{uint32(len(b.stages) - 1)}, Mode: workpb.ReadMode_READ_MODE_ALL}}
	}
	read := &workpb.StageRead{Stages: slices.Clone(s.writerStages), Mode: workpb.ReadMode_READ_MODE_ALL, Table: name}
	stage.Reads = append(stage.Reads, read)
}
