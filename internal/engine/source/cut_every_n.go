package source

import (
	"context"
	"io"

	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// CutEveryNRecords sets each fragment's Cuts, with one cut after every n records. An empty line counts as a record, but
// a header doesn't. Fragments that are marked Whole are skipped. If a fragment ends up without cuts, it is marked
// Whole.
func (r *Reader) CutEveryNRecords(ctx context.Context, fragments []*workpb.Fragment, n int64) error {
	return r.options.ForEachFragment(ctx, fragments, func(i int) error {
		switch f := fragments[i]; {
		case f.GetWhole():
		case f.GetUnit() != workpb.Unit_UNIT_BYTES || f.GetNumbered():
			cutEveryNRows(f, n)
		case formats.Lookup(r.input.Format).IsText:
			return r.cutTextEveryNRecords(ctx, f, n)
		}
		return nil
	})
}

// cutTextEveryNRecords scans a text file, and sets a cut at the byte offset that follows every n records.
func (r *Reader) cutTextEveryNRecords(ctx context.Context, f *workpb.Fragment, n int64) error {
	in, at, err := format.OpenPartText(ctx, r.newPart(&workpb.Split{To: f.GetExtent(), Source: f}))
	if err != nil {
		return err
	}
	defer in.Close()

	f.Cuts = nil
	at -= sectionSkippedBytes(f) // cuts are offsets within the section, whereas at is an offset in the real file
	for records := newRawRecordReader(r.dialect, in); ; {
		size, err := records.skipRecords(n)
		at += size
		if err == io.EOF {
			f.Whole = len(f.Cuts) == 0
			return nil
		} else if err != nil {
			return err
		}
		if at < f.GetSizeBytes() {
			f.Cuts = append(f.Cuts, at)
		}
	}
}

// cutEveryNRows sets a cut after every n rows or inline records, without reading the file. In an Arrow file, each cut
// moves forward to the end of a record batch.
func cutEveryNRows(f *workpb.Fragment, n int64) {
	var cuts []int64
	if len(f.Cuts) > 0 { // the existing cuts are the only possible ones, so keep a subset of them
		wanted := n
		for _, c := range f.Cuts {
			if c >= wanted {
				cuts = append(cuts, c)
				wanted = c + n
			}
		}
	} else {
		for c := n; c < f.Extent; c += n {
			cuts = append(cuts, c)
		}
	}

	f.Cuts = cuts
	f.Whole = len(cuts) == 0
}
