package lakehouse

import (
	"context"
	"iter"

	"github.com/RoaringBitmap/roaring/v2/roaring64"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/delta"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/iceberg"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// readDeletedRows implements source.DeletedRowsReader.
func readDeletedRows(
	ctx context.Context, roots *dataroots.Roots, lists []*workpb.LakeDeletes,
) (processor.DeletedRows, *workpb.LakeDeletes, error) {
	all := roaring64.New()
	for _, list := range lists {
		some, err := readDeleteList(ctx, roots, list)
		if err != nil {
			return nil, list, err
		}
		all.Or(some)
	}
	return deletedRowsBitmap{all}, nil, nil
}

// readDeleteList returns the row numbers in one of a file's lists of deleted rows.
func readDeleteList(ctx context.Context, roots *dataroots.Roots, d *workpb.LakeDeletes) (*roaring64.Bitmap, error) {
	read := iceberg.ReadDeletedRows
	kind := lake.DeleteEncoding(d.GetKind())
	if kind == lake.DeltaDeletionVector {
		read = delta.ReadDeletedRows
	}
	return read(ctx, lake.NewStorage(roots), lake.DeletedRowsRef{
		Kind:            kind,
		Path:            d.GetPath(),
		Offset:          d.GetOffset(),
		Length:          d.GetLength(),
		InlineVector:    d.GetInline(),
		DataFilePath:    d.GetOf(),
		DeletedRowCount: d.GetCount(),
	})
}

// deletedRowsBitmap implements processor.DeletedRows.
type deletedRowsBitmap struct{ rows *roaring64.Bitmap }

func (d deletedRowsBitmap) Count() int64         { return int64(d.rows.GetCardinality()) }
func (d deletedRowsBitmap) Max() uint64          { return d.rows.Maximum() }
func (d deletedRowsBitmap) Rank(row int64) int64 { return int64(d.rows.Rank(uint64(row))) }
func (d deletedRowsBitmap) SizeBytes() int       { return int(d.rows.GetSizeInBytes()) }

func (d deletedRowsBitmap) Between(from, to int64) iter.Seq[int64] {
	return func(yield func(int64) bool) {
		rows := d.rows.Iterator()
		for rows.AdvanceIfNeeded(uint64(from)); rows.HasNext(); {
			if row := int64(rows.Next()); row >= to || !yield(row) {
				return
			}
		}
	}
}

func (d deletedRowsBitmap) Excerpt(ranges iter.Seq2[int64, int64]) processor.DeletedRows {
	renumbered := roaring64.New()
	start := int64(0) // the excerpt's number for the row from
	for from, to := range ranges {
		for row := range d.Between(from, to) {
			renumbered.Add(uint64(row - from + start))
		}
		start += to - from
	}
	return deletedRowsBitmap{renumbered}
}
