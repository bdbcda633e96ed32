package source

import (
	"bytes"
	"context"
	"errors"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/reader"
)

// ReadDocuments is ReadStart for JSON documents. The text has at least one whole record, if the
// file has one, and may end inside the next.
func ReadDocuments(ctx context.Context, src *pb.Source, f *pb.Fragment, n int64, o Options) (Start, error) {
	r := NewReader(src, &pb.Plan{Format: pb.Format_FORMAT_LINES}, o)
	in, err := r.open(ctx, &pb.Split{To: f.GetExtent(), Source: f})
	if err != nil {
		return Start{}, err
	}
	defer in.Close()
	var text bytes.Buffer // as it is written, since the scanner removes the punctuation of arrays
	dialect := &reader.Dialect{Format: reader.JSON, Documents: true, MaxRecord: MaxRecordBytes(src)}
	_, err = reader.NewScanner(dialect, io.TeeReader(in, &text), 0).Next(make([]byte, max(n, 1<<10)))
	if err == nil || err == io.EOF {
		_, err = io.CopyN(&text, in, 1)
	}
	if _, broken := errors.AsType[*reader.BrokenJSON](err); err == nil || err == io.EOF || broken {
		return Start{Text: text.Bytes(), Whole: err == io.EOF}, nil
	}
	return Start{}, format.ScanFailure(err, f.GetPath())
}
