package exchange

// A hash exchange has few distinct keys, so a counting sort orders its rows several times faster than ORDER BY:
//
//  1. The sorter retains each record batch, and counts the rows of each partition.
//  2. From these counts it computes every row's position, and then copies the rows into frames in that order.
//  3. If the batches exceed its memory, the frames go to a temporary file, called a run. The runs are merged at the end.
//
// Both the sort and the merge are stable. Plans rely on that for aggregates such as list and first.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"syscall"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	// MaxSortBytes is the maximum memory that a sort uses. The limit ensures that a rowRef can address every held row.
	MaxSortBytes = 1 << 30
	// columnOverheadBytes estimates the memory that one column of a held batch needs apart from its values. It matters
	// after a selective filter, which leaves only a few rows in each batch.
	columnOverheadBytes = 2 << 10
)

// SortLimits specifies the resources with which a Writer may sort its rows by partition.
type SortLimits struct {
	// MemoryBytes is the size of the held rows beyond which they are spilled. It must not exceed MaxSortBytes.
	MemoryBytes int64
	// TempDir is the folder for spilled rows, and MaxTempBytes limits their size. Zero means no limit.
	TempDir      string
	MaxTempBytes int64
}

// EnablePartitionSort lets a keyed output accept partition numbers in any order. Other keys must still arrive sorted.
func (w *Writer) EnablePartitionSort(limits SortLimits) { w.sorter = &partitionSorter{limits: limits} }

// partitionSorter orders the rows of one output by their partition number.
type partitionSorter struct {
	limits SortLimits

	batches          []arrow.RecordBatch // each has at most duckdbVectorRows rows
	rowsPerPartition []uint32            // the number of held rows in each partition
	valueBytes       int64               // the size of the held rows
	overheadBytes    int64               // the other memory that holding and sorting them requires

	spillStore       store.Store // nil before the first spill
	removeSpillFiles func() error
	spilledRuns      []*workpb.Output
	spilledBytes     int64
}

// partitionNumbers returns the keys of a batch. It returns nil if the keys have another type or include NULL, or if
// the batch has no rows.
func partitionNumbers(batch arrow.RecordBatch) []uint32 {
	if batch.NumCols() < 2 || batch.NumRows() == 0 {
		return nil
	}
	if keys, ok := batch.Column(int(batch.NumCols()) - 1).(*array.Uint32); ok && keys.NullN() == 0 {
		return keys.Uint32Values()
	}
	return nil
}

// addBatch retains a batch that has partition numbers, and spills if the memory is then full.
func (s *partitionSorter) addBatch(ctx context.Context, batch arrow.RecordBatch) (err error) {
	if len(s.batches) > 0 && !batch.Schema().Equal(s.batches[0].Schema()) {
		return processor.Fatal("the stage's output can't be exchanged: its columns change within a batch")
	}
	// DuckDB gives each batch its own copy of an ENUM's dictionary, which can be far larger than the rows. Share the
	// first batch's dictionary instead, which also saves comparing all the copies for every frame.
	if len(s.batches) > 0 && slices.ContainsFunc(batch.Columns(), func(c arrow.Array) bool { return hasDictionary(c.Data()) }) {
		batch, err = gatherRows([]arrow.RecordBatch{s.batches[0], batch}, []rowRange{{1, 0, int(batch.NumRows())}})
		if err != nil {
			return err
		}
		defer batch.Release()
	}

	for _, partition := range partitionNumbers(batch) {
		if int(partition) >= len(s.rowsPerPartition) {
			if partition >= jobspec.MaxPartitions {
				return processor.Fatal("the stage's output can't be exchanged: %d is not a partition number", partition)
			}
			s.rowsPerPartition = append(s.rowsPerPartition, make([]uint32, int(partition)+1-len(s.rowsPerPartition))...)
		}
		s.rowsPerPartition[partition]++
	}

	rows := batch.NumRows()
	for from := int64(0); from < rows; from += duckdbVectorRows {
		s.batches = append(s.batches, batch.NewSlice(from, min(from+duckdbVectorRows, rows)))
	}
	s.valueBytes += int64(meanRowBytes(batch)) * rows
	s.overheadBytes += rowRefBytes*rows + columnOverheadBytes*batch.NumCols()
	if s.valueBytes+s.overheadBytes > s.limits.MemoryBytes {
		return s.spillRun(ctx)
	}
	return nil
}

func hasDictionary(data arrow.ArrayData) bool {
	return data.DataType().ID() == arrow.DICTIONARY || slices.ContainsFunc(data.Children(), hasDictionary)
}

// writeAllRows writes the held and the spilled rows in order.
func (s *partitionSorter) writeAllRows(to *Writer) error {
	to.expectedBytes = s.spilledBytes + s.valueBytes
	if len(s.spilledRuns) == 0 {
		return s.writeBufferedRows(to)
	}
	if len(s.batches) > 0 {
		if err := s.spillRun(to.ctx); err != nil {
			return err
		}
	}
	m := &outputMerger{writer: to, reportProgress: func(int64, int64) {}}
	return m.mergeOutputs(to.ctx, s.spillStore, s.spilledRuns)
}

// writeBufferedRows writes the held rows in order, and releases them.
func (s *partitionSorter) writeBufferedRows(to *Writer) error {
	if len(s.batches) == 0 {
		return nil
	}
	defer s.releaseBatches()

	order, partitionEnds := s.sortedRows()
	frames := newFrameBuilder(s.batches, partitionEnds)
	frameBytes, _ := to.frameSizeLimits(s.batches[0])
	frameRows := frameBytes/(int(s.valueBytes)/len(order)) + 1
	if frameRows > duckdbVectorRows {
		frameRows -= frameRows % duckdbVectorRows // the reader's DuckDB is fastest with full vectors
	}

	for rows := range slices.Chunk(order, frameRows) {
		if err := to.ctx.Err(); err != nil {
			return err
		}
		frame, err := frames.nextFrame(rows)
		if err != nil {
			return err
		}
		err = to.writeBatch(frame)
		frame.Release()
		if err != nil {
			return err
		}
	}
	return nil
}

// sortedRows returns the held rows in order, and the position at which each partition ends.
func (s *partitionSorter) sortedRows() (order []rowRef, partitionEnds []uint32) {
	next := make([]uint32, len(s.rowsPerPartition))
	var total uint32
	for partition, count := range s.rowsPerPartition {
		next[partition] = total
		total += count
	}

	order = make([]rowRef, total)
	for i, batch := range s.batches {
		for row, partition := range partitionNumbers(batch) {
			order[next[partition]] = rowRef(i*duckdbVectorRows + row)
			next[partition]++
		}
	}
	return order, next
}

// spillRun moves the held rows to the disk.
func (s *partitionSorter) spillRun(ctx context.Context) error {
	// A query that exceeds its own spill limit fails with the same class, because a smaller batch may fit.
	if limit := s.limits.MaxTempBytes; limit > 0 && s.spilledBytes+s.valueBytes > limit {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY,
			"the rows that a batch shuffles fit neither in memory nor in %d bytes of temporary files: raise the workers' --temp-bytes", limit)
	}
	if s.spillStore == nil {
		if err := s.openSpillStore(); err != nil {
			return err
		}
	}

	run, err := s.writeRun(ctx)
	// A FullError would be reported as a failure of the cluster's store, although it is this worker's disk that is
	// full.
	if _, isFull := errors.AsType[store.FullError](err); isFull {
		return &os.PathError{Op: "write", Path: s.limits.TempDir, Err: syscall.ENOSPC}
	} else if err != nil {
		return err
	}
	s.spilledRuns = append(s.spilledRuns, run)
	s.spilledBytes += run.GetBytes()
	return nil
}

func (s *partitionSorter) writeRun(ctx context.Context) (*workpb.Output, error) {
	to := NewWriter(ctx, s.spillStore, fmt.Sprint("run-", len(s.spilledRuns)), workpb.OutputKind_OUTPUT_KIND_KEYED)
	defer to.Abandon()
	if err := s.writeBufferedRows(to); err != nil {
		return nil, err
	}
	return to.Finish()
}

func (s *partitionSorter) openSpillStore() error {
	path, err := os.MkdirTemp(s.limits.TempDir, "runs-")
	if err != nil {
		return err
	}
	folder, err := store.OpenFolderWithoutSync(path)
	if err != nil {
		return errors.Join(err, os.RemoveAll(path))
	}
	s.spillStore = folder
	s.removeSpillFiles = func() error { return errors.Join(folder.Close(), os.RemoveAll(path)) }
	return nil
}

func (s *partitionSorter) releaseBatches() {
	for _, batch := range s.batches {
		batch.Release()
	}
	s.batches = nil
	s.valueBytes = 0
	s.overheadBytes = 0
	clear(s.rowsPerPartition)
}

// close frees the sorter's memory and files.
func (s *partitionSorter) close() {
	s.releaseBatches()
	if s.spillStore == nil {
		return
	}
	if err := s.removeSpillFiles(); err != nil {
		slog.Warn("temporary files could not be removed", "error", err)
	}
}
