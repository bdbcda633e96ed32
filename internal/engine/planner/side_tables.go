package planner

import (
	"context"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A side table is a table that a program or a function gets in addition to its input. These constants limit the
// size of a side table's files, in bytes.
const (
	// maxSideTableBytes applies to a table that no query reads.
	maxSideTableBytes = 1 << 30
	// maxQueriedSideTableBytes applies to a table that a query reads too. If such a table is larger, programs and
	// functions don't get it.
	maxQueriedSideTableBytes = 16 << 20
)

// queryOnlyTablePrefix begins the name of a table that is only for the queries that read it. The Python package names
// its own tables so, because they may hold values that a function can't get.
const queryOnlyTablePrefix = "__"

// addSideTables gives the job's named tables to the last step, which is a program or a function. needsRecords is true
// for a function, which receives the tables' records, whereas a program receives their files.
func (b *stageBuilder) addSideTables(ctx context.Context, needsRecords bool) error {
	named, err := b.fileBackedTables(ctx, b.declaredTables)
	if err != nil {
		return err
	}
	if err := b.listTables(ctx, named); err != nil {
		return err
	}

	step := lastOf(b.currentStage.GetSteps())
	for _, t := range named {
		fragments := t.GetFiles().GetFragments()
		size := source.TotalBytes(fragments)
		hasTooManyFiles := len(fragments) > protocol.MaxInlineFiles
		isLakeTableForProgram := !needsRecords && t.GetFiles().GetLakeSchema() != nil

		// A table that a query reads may be meant only for that query, so skip it instead of failing the job.
		isQueried := slices.Contains(b.tables, t) || t.GetName() == b.plan.GetTable().GetName()
		isIneligible := size > maxQueriedSideTableBytes || hasTooManyFiles || isLakeTableForProgram
		if isQueried && (isIneligible || strings.HasPrefix(t.GetName(), queryOnlyTablePrefix)) {
			continue
		}

		if isLakeTableForProgram {
			return processor.Fatal("the table %s is a Delta or Iceberg table, whose files also hold deleted rows, so a program can't get them: "+
				"write its rows to a Parquet file first, or join it in a query before the program", t.GetName())
		}
		if size > maxSideTableBytes || hasTooManyFiles {
			return processor.Fatal("the table %s has %d bytes in %s, but programs and functions get at most 1 GiB in %d files: join it in a query",
				t.GetName(), size, note.FormatCount(int64(len(fragments)), "file"), protocol.MaxInlineFiles)
		}
		if err := b.prepareSideTable(ctx, t, needsRecords); err != nil {
			return err
		}
		step.Tables = append(step.Tables, t)
	}
	return nil
}

// prepareSideTable checks that the output doesn't overwrite a side table, and infers the table's columns if needed.
func (b *stageBuilder) prepareSideTable(ctx context.Context, t *workpb.Table, needsRecords bool) error {
	if b.outputFolder != nil && b.spec.GetFollow() == nil && b.deps.Uploads.ForTable(t) == nil {
		if err := b.outputFolder.CheckInputsPreserved(t.GetFiles().GetFragments()); err != nil {
			return err
		}
	}

	if !needsRecords {
		if b.spec.GetFollow() != nil || t.GetColumns() != nil { // inferring the columns has pinned the files
			return nil
		}
		files := makeFragmentsMutable(t.GetFiles())
		return wrapTableError(t, infer.PinPrefixes(ctx, b.prefixes, t.GetSource(), files, b.tableInputsByName[t.GetName()].fileAccess))
	}
	if err := b.inferTableSchema(ctx, t); err != nil {
		return wrapTableError(t, err)
	}
	if err := b.fillLakeRowCounts(ctx, t.GetFiles()); err != nil {
		return wrapTableError(t, err)
	}
	if !formats.Lookup(t.GetFiles().GetFormat()).IsText {
		requireProcessor(b.currentStage, "sql")
	}
	return nil
}
