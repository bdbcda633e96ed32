package iceberg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/RoaringBitmap/roaring/v2/roaring64"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/file"
	footer "github.com/apache/arrow-go/v18/parquet/metadata"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/delta"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
)

// This file reads the deleted rows of one data file. A file of positional deletes is a Parquet file with the columns
// file_path and pos, and may cover many data files. So the reader skips the row groups whose statistics exclude the
// path, and compares the path of each remaining row.

// maxDeletedRowPosition limits the row number of a deleted row, and thereby the size of the bitmap.
const maxDeletedRowPosition = 1 << 32

// ReadDeletedRows returns the numbers of the deleted rows, which it reads from a deletion vector or from a file of
// positional deletes.
func ReadDeletedRows(ctx context.Context, storage lake.Storage, ref lake.DeletedRowsRef) (*roaring64.Bitmap, error) {
	// Iceberg encodes deletion vectors exactly as Delta does.
	if ref.Kind == lake.IcebergDeletionVector {
		return delta.ReadDeletedRows(ctx, storage, ref)
	}

	opened, err := storage.Open(ctx, ref.Path)
	if err != nil {
		return nil, err
	}
	defer opened.Close()

	rows := roaring64.New()
	in := &errorRecordingReader{FileReader: opened}
	err = decodeWithRecover(ref.Path, func() error {
		return readPositionDeletes(ctx, io.NewSectionReader(in, 0, in.Size()), ref.DataFilePath, rows)
	})
	return rows, cmp.Or(context.Cause(ctx), in.readErr, err)
}

// errorRecordingReader wraps a file, and remembers a read error. A retry may fix such an error, so it must not be
// mistaken for a damaged file.
type errorRecordingReader struct {
	lake.FileReader
	readErr error
}

// ReadAt implements io.ReaderAt.
func (r *errorRecordingReader) ReadAt(p []byte, offset int64) (int, error) {
	n, err := r.FileReader.ReadAt(p, offset)
	if err != nil && err != io.EOF {
		r.readErr = err
	}
	return n, err
}

// readPositionDeletes reads a file of positional deletes, and adds the rows that it deletes from one data file to the
// bitmap.
func readPositionDeletes(ctx context.Context, in *io.SectionReader, dataFilePath string, rows *roaring64.Bitmap) error {
	if err := remoteparquet.CheckFooter(ctx, "it", in); err != nil {
		return err
	}
	pf, err := file.NewParquetReader(in)
	if err != nil {
		return err
	}
	pathAt := pf.MetaData().Schema.ColumnIndexByName("file_path")
	positionAt := pf.MetaData().Schema.ColumnIndexByName("pos")
	if pathAt < 0 || positionAt < 0 {
		return errors.New("it lacks the column file_path or pos")
	}

	for i := range pf.NumRowGroups() {
		group := pf.RowGroup(i)
		if statsExcludePath(group, pathAt, dataFilePath) {
			continue
		} else if !isColumnSizeWithinFile(group, pathAt, in.Size()) || !isColumnSizeWithinFile(group, positionAt, in.Size()) {
			return errors.New("a column is larger than the file")
		}

		pathColumn, pathErr := group.Column(pathAt)
		positionColumn, positionErr := group.Column(positionAt)
		paths, arePaths := pathColumn.(*file.ByteArrayColumnChunkReader)
		positions, arePositions := positionColumn.(*file.Int64ColumnChunkReader)
		if !arePaths || !arePositions {
			return cmp.Or(pathErr, positionErr, errors.New("the column file_path or pos has the wrong type"))
		}
		if err := addDeletedPositions(ctx, paths, positions, group.NumRows(), dataFilePath, rows); err != nil {
			return err
		}
	}
	return nil
}

// isColumnSizeWithinFile reports whether a column's declared size is within the size of its file. The check is needed
// because the reader allocates the declared size.
func isColumnSizeWithinFile(group *file.RowGroupReader, column int, size int64) bool {
	chunk, err := group.MetaData().ColumnChunk(column)
	return err == nil && chunk.TotalCompressedSize() <= size
}

// statsExcludePath reports whether a row group's statistics prove that it has no deletes for the data file with this
// path.
func statsExcludePath(group *file.RowGroupReader, column int, path string) bool {
	chunk, err := group.MetaData().ColumnChunk(column)
	if err != nil {
		return false
	}
	statistics, _ := chunk.Statistics()
	s, has := statistics.(*footer.ByteArrayStatistics)
	hasBounds := has && s.HasMinMax() && len(s.Max()) > 0
	return hasBounds && (path < string(s.Min()) || path > string(s.Max()))
}

// addDeletedPositions reads count rows of both columns, and adds the positions that belong to dataFilePath to rows.
func addDeletedPositions(
	ctx context.Context,
	paths *file.ByteArrayColumnChunkReader,
	positions *file.Int64ColumnChunkReader,
	count int64,
	dataFilePath string,
	rows *roaring64.Bitmap,
) error {
	const batch = 4096
	names := make([]parquet.ByteArray, batch)
	numbers := make([]int64, batch)
	levels := make([]int16, batch)
	for ; count > 0 && ctx.Err() == nil; count -= batch {
		wanted := min(count, batch)
		_, gotNames, namesErr := paths.ReadBatch(wanted, names, levels, nil)
		_, gotNumbers, numbersErr := positions.ReadBatch(wanted, numbers, levels, nil)
		if err := cmp.Or(namesErr, numbersErr); err != nil || int64(min(gotNames, gotNumbers)) != wanted {
			return cmp.Or(err, errors.New("a path or a position is missing"))
		}

		for i, n := range numbers[:wanted] {
			if n >= maxDeletedRowPosition {
				return lake.LimitErrorf("it deletes the row %d, and a data file may have %d rows", n, int64(maxDeletedRowPosition))
			} else if n < 0 {
				return fmt.Errorf("it deletes the row %d", n)
			} else if string(names[i]) == dataFilePath {
				rows.Add(uint64(n))
			}
		}
	}
	return nil
}
