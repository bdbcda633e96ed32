package source

import (
	"cmp"
	"context"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// toProcessorObject returns a fragment as a processor.RemoteObject, from which package remoteparquet can copy byte
// ranges. It fails if the data roots forbid access. The files of a Delta or Iceberg table never change, so the table's
// ID serves as their version.
func (o Options) toProcessorObject(f *workpb.Fragment, tableID string) (processor.RemoteObject, error) {
	r, err := newRemoteObject(f, o)
	if err != nil {
		return processor.RemoteObject{}, wrapOpenError(f, err)
	}
	return processor.RemoteObject{
		URL: f.GetPath(), Version: cmp.Or(tableID, r.object.Version), Size: f.GetSizeBytes(),
		CopyRange: func(ctx context.Context, offset, length int64, to io.Writer) error {
			return recordObjectReadError(ctx, f, r.copyRange(ctx, offset, length, to))
		},
	}, nil
}

// copyRange writes exactly length bytes, or fails.
func (r remoteObject) copyRange(ctx context.Context, offset, length int64, to io.Writer) error {
	body, err := r.rangeReader.Read(ctx, r.object, offset, length)
	if err != nil {
		return err
	}
	defer body.Close()
	if n, err := io.Copy(to, body); err != nil || n == length {
		return err
	}
	return &bucket.Error{Location: r.object.Key, Kind: bucket.ErrChanged, Message: "has another size than its listing says"}
}

// isRemoteParquetFile reports whether f is a remote object that is Parquet according to its name or the job's options.
// The first bytes of such an object need not be fetched, because reading its footer confirms the format.
func (s *sniffer) isRemoteParquetFile(f *workpb.Fragment) bool {
	if !s.options.isRemote(f) || f.GetExtent() == 0 {
		return false
	}
	kind := s.fileTypeFromName(f)
	return kind.format == pb.Format_FORMAT_PARQUET &&
		!jobspec.IsCompressed(kind.compression) && !jobspec.IsCompressed(s.source.GetCompression())
}

// fetchRemoteFooter returns the footer of a remote Parquet file; nil for any other file.
func (s *sniffer) fetchRemoteFooter(f *workpb.Fragment) (*remoteparquet.Footer, error) {
	if s.Format != pb.Format_FORMAT_PARQUET || !s.options.isRemote(f) {
		return nil, nil
	}
	object, err := s.options.toProcessorObject(f, "")

	if err != nil {
		return nil, err
	}
	return remoteparquet.ReadFooter(s.ctx, object)
}
