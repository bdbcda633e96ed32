package source

import (
	"cmp"
	"context"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/remoteparquet"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// object returns a fragment as a processor.Object, from which package remoteparquet can copy byte ranges. It fails if
// the data roots forbid access. The files of a Delta or Iceberg table never change, so the table's ID serves as
// their version.
func (o Options) object(f *workpb.Fragment, tableID string) (processor.Object, error) {
	r, err := remoteOf(f, o)
	if err != nil {
		return processor.Object{}, openError(f, err)
	}
	return processor.Object{
		URL: f.GetPath(), Version: cmp.Or(tableID, r.object.Version), Size: f.GetSizeBytes(),
		Copy: func(ctx context.Context, offset, length int64, to io.Writer) error {
			return readFailed(ctx, f, r.copy(ctx, offset, length, to))
		},
	}, nil
}

// copy writes exactly length bytes, or fails.
func (r remote) copy(ctx context.Context, offset, length int64, to io.Writer) error {
	body, err := r.bucket.Read(ctx, r.object, offset, length)
	if err != nil {
		return err
	}
	defer body.Close()
	if n, err := io.Copy(to, body); err != nil || n == length {
		return err
	}
	return &bucket.Error{Location: r.object.Key, Kind: bucket.ErrChanged, Text: "has another size than its listing says"}
}

// isParquetObject reports whether f is a remote object that is Parquet according to its name or the job's options.
// The first bytes of such an object need not be fetched, because reading its footer confirms the format.
func (s *sniffer) isParquetObject(f *workpb.Fragment) bool {
	if !s.options.isRemote(f) || f.GetExtent() == 0 {
		return false
	}
	kind := s.kindOf(f)
	return kind.format == pb.Format_FORMAT_PARQUET &&
		!jobspec.Compresses(kind.compression) && !jobspec.Compresses(s.source.GetCompression())
}

// footerOf returns the footer of a remote Parquet file; nil for any other file.
func (s *sniffer) footerOf(f *workpb.Fragment) (*remoteparquet.Footer, error) {
	if s.Format != pb.Format_FORMAT_PARQUET || !s.options.isRemote(f) {
		return nil, nil
	}
	object, err := s.options.object(f, "")
	if err != nil {
		return nil, err
	}
	return remoteparquet.ReadFooter(s.ctx, object)
}
