package source

import (
	"context"
	"io"

	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Index sets each fragment's Cuts, with one cut after every n records. An empty line counts as a record, but a
// header doesn't. Fragments that are marked Whole are skipped. If a fragment ends up without cuts, Index marks it
// Whole.
func (r *Reader) Index(ctx context.Context, fragments []*workpb.Fragment, n int64) error {
	return r.options.ForEach(ctx, fragments, func(i int) error {
		switch f := fragments[i]; {
		case f.GetWhole():
		case f.GetUnit() != workpb.Unit_UNIT_BYTES || f.GetNumbered():
			every(f, n)
		case formats.Of(r.input.Format).Text:
			return r.indexText(ctx, f, n)
		}
		return nil
	})
}

func (r *Reader) indexText(ctx context.Context, f *workpb.Fragment, n int64) error {
	in, at, err := format.Open(ctx, r.part(&workpb.Split{To: f.GetExtent(), Source: f}))
	if err != nil {
		return err
	}
	defer in.Close()
	f.Cuts, at = nil, at-skipped(f)
	for records := newRecordReader(r.dialect, in); ; {
		size, err := records.skip(n)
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

// every sets a cut after every n rows or inline records, without reading the file. In an Arrow file, each cut
// moves forward to the end of a record batch.
func every(f *workpb.Fragment, n int64) {
	var cuts []int64
	if len(f.Cuts) > 0 {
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
