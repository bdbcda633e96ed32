package lakehouse

import (
	"errors"
	"net/url"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
)

// This file handles extra folders: folders outside a table from which the table's files may be read, as in
// orders?files=s3://other/data. Only the job can name them, because a table's log is untrusted input, and could
// otherwise make a worker read any file.

func isExtraFolderParameter(c location.TableParam) bool { return c.Name == location.FilesParam }

// extractExtraFolders moves the files= parameters from ref.SnapshotSelectors to ref.extraFolders. It fails if a folder
// is outside the data roots.
func (ref *tableRef) extractExtraFolders(src *pb.Source) error {
	for _, c := range ref.SnapshotSelectors {
		if !isExtraFolderParameter(c) {
			continue
		}
		text, _ := url.PathUnescape(c.Value) // the text is empty after an error
		if text == "" || !lake.IsLocalOrBucketPath(text) {
			return source.InputErrorf("%s: the parameter files= is not a valid folder: write a path, or s3://, gs:// or az:// and a bucket, with %%25 for %% and %%26 for &", ref.Name)
		}

		folder, err := connector.AbsoluteSourcePath(src, text)
		if err != nil {
			return source.WrapTableAccessError(err)
		}
		if err := ref.checkInsideDataRoots(folder); err != nil {
			return source.WrapTableAccessError(err)
		}
		ref.extraFolders = append(ref.extraFolders, folder)
	}

	ref.SnapshotSelectors = slices.DeleteFunc(ref.SnapshotSelectors, isExtraFolderParameter)
	return nil
}

// checkInsideDataRoots fails if a folder, which need not exist, is outside the data roots. Each file is checked again
// when it is opened, because it may be a link.
func (ref *tableRef) checkInsideDataRoots(folder string) error {
	if _, err := ref.dataRoots.Real(folder); errors.As(err, new(*dataroots.DeniedPathError)) {
		return err
	}
	return ref.dataRoots.CheckPath(folder)
}

// withExtraFolderAdvice extends the error about a file outside the table with the name that allows the file. It returns
// other errors unchanged.
func (ref *tableRef) withExtraFolderAdvice(err error) error {
	outside, is := errors.AsType[lake.OutsideTableError](err)
	if !is {
		return err
	}

	// Suggest a folder that covers the other partitions too: for /data/t/day=1/a.parquet, that is /data/t.
	folder := location.Dir(outside.Path)
	for isPartitionLikeFolder(location.Base(folder)) && !isBucketOrTopLevelFolder(location.Dir(folder)) {
		folder = location.Dir(folder)
	}
	escaped := strings.NewReplacer("%", "%25", "&", "%26", "#", "%23", "'", "%27").Replace(folder)
	return processor.Fatal("%v: to allow the table to read files from that folder, name it as '%s'", err, location.TableParam{Name: location.FilesParam, Value: escaped}.AppendTo(ref.userSpecifiedName))
}

// isBucketOrTopLevelFolder reports whether a folder is too much to advise: a whole bucket, or a top-level folder such
// as /home.
func isBucketOrTopLevelFolder(folder string) bool {
	key := strings.Trim(location.Parse(folder).Key, "/")
	return key == "" || !location.IsURL(folder) && !strings.Contains(key, "/")
}

// isPartitionLikeFolder reports whether a folder's name looks like one of many: a partition, a part of a date, or the
// bits of a hash that spreads a table's files over a bucket.
func isPartitionLikeFolder(name string) bool {
	return strings.Contains(name, "=") || strings.Trim(name, "0123456789-") == ""
}
