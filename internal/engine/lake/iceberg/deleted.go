package iceberg

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/RoaringBitmap/roaring/v2/roaring64"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/file"
	footer "github.com/apache/arrow-go/v18/parquet/metadata"

	"github.com/millrace/millrace/internal/engine/lake"
)

const (
	// vectorMagic comes before the bitmap of a deletion vector.
	vectorMagic = "\xd1\xd3\x39\x64"
	// maxPosition limits the number of a deleted row, and with it the size of the bitmap.
	maxPosition = 1 << 32
)

// Deleted returns the numbers of the rows that a deletion vector or a file of positional deletes removes.
func Deleted(ctx context.Context, storage lake.Storage, d lake.Deletes) (*roaring64.Bitmap, error) {
	opened, err := storage.Open(ctx, d.Path)
	if err != nil {
		return nil, err
	}
	defer opened.Close()
	rows := roaring64.New()
	if d.Kind == lake.IcebergVector {
		blob, err := readRange(opened, d.Path, d.Offset, d.Length)
		if err != nil {
			return nil, err
		}
		return rows, decode(d.Path, func() error { return readVector(blob, d.Count, rows) })
	}
	in := &watched{Opened: opened}
	err = decode(d.Path, func() error { return readPositions(ctx, io.NewSectionReader(in, 0, in.Size()), d.Of, rows) })
	return rows, cmp.Or(context.Cause(ctx), in.failure, err)
}

// watched remembers a failure to read, which a retry may mend, and which must not pass for damage.
type watched struct {
	lake.Opened
	failure error
}

// ReadAt implements io.ReaderAt.
func (w *watched) ReadAt(p []byte, offset int64) (int, error) {
	n, err := w.Opened.ReadAt(p, offset)
	if err != nil && err != io.EOF {
		w.failure = err
	}
	return n, err
}

// readVector reads a blob of a Puffin file: a length, the magic bytes and the bitmap, and their checksum.
func readVector(blob []byte, count int64, rows *roaring64.Bitmap) error {
	if len(blob) < 12 || int(binary.BigEndian.Uint32(blob)) != len(blob)-8 {
		return errors.New("a deletion vector has the wrong length")
	}
	body, checksum := blob[4:len(blob)-4], binary.BigEndian.Uint32(blob[len(blob)-4:])
	bitmap, hasMagic := bytes.CutPrefix(body, []byte(vectorMagic))
	if !hasMagic || crc32.ChecksumIEEE(body) != checksum {
		return errors.New("a deletion vector has the wrong checksum")
	}
	if err := rows.UnmarshalBinary(bitmap); err != nil {
		return err
	}
	if err := rows.Validate(); err != nil {
		return err
	}
	if count >= 0 && rows.GetCardinality() != uint64(count) {
		return fmt.Errorf("a deletion vector has %d rows, and its manifest says %d", rows.GetCardinality(), count)
	}
	return nil
}

// readPositions adds the deleted rows of one data file.
func readPositions(ctx context.Context, in *io.SectionReader, of string, rows *roaring64.Bitmap) error {
	pf, err := file.NewParquetReader(in)
	if err != nil {
		return err
	}
	pathAt, positionAt := pf.MetaData().Schema.ColumnIndexByName("file_path"), pf.MetaData().Schema.ColumnIndexByName("pos")
	if pathAt < 0 || positionAt < 0 {
		return errors.New("it lacks the column file_path or pos")
	}
	for i := range pf.NumRowGroups() {
		group := pf.RowGroup(i)
		if lacksPath(group, pathAt, of) {
			continue
		}
		first, firstErr := group.Column(pathAt)
		second, secondErr := group.Column(positionAt)
		paths, arePaths := first.(*file.ByteArrayColumnChunkReader)
		positions, arePositions := second.(*file.Int64ColumnChunkReader)
		if !arePaths || !arePositions {
			return cmp.Or(firstErr, secondErr, errors.New("the column file_path or pos has the wrong type"))
		}
		if err := addPositions(ctx, paths, positions, group.NumRows(), of, rows); err != nil {
			return err
		}
	}
	return nil
}

// lacksPath reports whether a row group's statistics rule out a data file.
func lacksPath(group *file.RowGroupReader, column int, path string) bool {
	chunk, err := group.MetaData().ColumnChunk(column)
	if err != nil {
		return false
	}
	statistics, _ := chunk.Statistics()
	s, has := statistics.(*footer.ByteArrayStatistics)
	return has && s.HasMinMax() && len(s.Max()) > 0 && (path < string(s.Min()) || path > string(s.Max()))
}

func addPositions(ctx context.Context, paths *file.ByteArrayColumnChunkReader, positions *file.Int64ColumnChunkReader, count int64, of string, rows *roaring64.Bitmap) error {
	const batch = 4096
	names, numbers, levels := make([]parquet.ByteArray, batch), make([]int64, batch), make([]int16, batch)
	for ; count > 0 && ctx.Err() == nil; count -= batch {
		wanted := min(count, batch)
		_, gotNames, namesErr := paths.ReadBatch(wanted, names, levels, nil)
		_, gotNumbers, numbersErr := positions.ReadBatch(wanted, numbers, levels, nil)
		if err := cmp.Or(namesErr, numbersErr); err != nil || int64(min(gotNames, gotNumbers)) != wanted {
			return cmp.Or(err, errors.New("a path or a position is missing"))
		}
		for i, n := range numbers[:wanted] {
			if n < 0 || n >= maxPosition {
				return fmt.Errorf("it deletes the row %d", n)
			} else if string(names[i]) == of {
				rows.Add(uint64(n))
			}
		}
	}
	return nil
}
