package connector

import (
	"context"
	"regexp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/source"
)

// This file recognizes Delta and Iceberg tables. It belongs to the core and not to their connector, because a worker
// without that driver must not mistake a table for a folder of files.

// IcebergMetadataPattern matches the name of an Iceberg table's metadata file.
var IcebergMetadataPattern = regexp.MustCompile(`(^|/)metadata/v?[0-9][^/*]*\.metadata\.json(\.gz)?$`)

// AbsoluteSourcePath returns the absolute form of a path in a source.
func AbsoluteSourcePath(src *pb.Source, path string) (string, error) {
	if !location.IsAbs(path) && src.GetFolder() != "" {
		path = location.Join(src.GetFolder(), path)
	}
	return location.Abs(location.Clean(path))
}

// DetectInputFormat returns the format of the table at an absolute path. If there is no table, it returns a format that
// is not a table's. The argument declared is the format that the job specifies.
func (e Env) DetectInputFormat(ctx context.Context, declared pb.Format, path string) (pb.Format, error) {
	switch shouldDetect := declared == pb.Format_FORMAT_UNSPECIFIED || declared == pb.Format_FORMAT_PARQUET; {
	case location.IsCatalogTable(path), shouldDetect && IcebergMetadataPattern.MatchString(path):
		return pb.Format_FORMAT_ICEBERG, nil
	case shouldDetect && len(e.Uploads.Inputs()) == 0:
		return source.DetectLakeFormat(ctx, e.Roots, path)
	}
	return declared, nil
}
