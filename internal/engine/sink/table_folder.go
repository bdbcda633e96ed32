package sink

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// TableFileExtension ends the names of the data files that Millrace writes for a Delta or Iceberg table.
const TableFileExtension = ".millrace.parquet"

// TableFolder holds one job's files in the folder of a Delta or Iceberg table. It doesn't read the table's log,
// and so doesn't decide which files stay: the lakehouse connector does that. Names are relative to the folder.
//
// On a file system, attempts write into the staging folder, and Publish renames the files of the winning attempts.
// A bucket can't rename, so each object is written under its final name at once. The staging folder then only has
// an empty object for each data file, which records the file's name.
type TableFolder interface {
	// CreateStaging is like StagedTarget.CreateStaging. The new marker ends with suffix. If another planner has already
	// created a marker, it returns that marker instead.
	CreateStaging(ctx context.Context, suffix string) (string, error)
	// Begin is like StagedTarget.Begin.
	Begin(ctx context.Context, worker, attempt string) (*TableWriter, error)
	// VerifyFiles checks file descriptions from other workers. It fails unless a TableWriter of this job could have
	// made the files.
	VerifyFiles(files []*workpb.OutputFile) error
	// StagedPath returns the path of a name in the staging folder.
	StagedPath(name string) string
	// Publish gives files their final names. It fails unless the staging folder has the job's marker.
	Publish(ctx context.Context, files []*workpb.OutputFile) error
	// ReadTail returns the last n bytes of a published file.
	ReadTail(ctx context.Context, file *workpb.OutputFile, n int64) ([]byte, error)
	// RemoveStagingMarker removes the marker, so that Publish fails from now on.
	RemoveStagingMarker(ctx context.Context) error
	// RemoveJobFiles removes the staging folder and all data files of the job. If keep is true, it keeps the files
	// listed in winners.
	RemoveJobFiles(ctx context.Context, winners []*workpb.OutputFile, keep bool) error
	// Remove deletes the named files, and ignores missing files.
	Remove(ctx context.Context, names []string) error
	// Walk visits each file below the folder, except staged ones.
	Walk(ctx context.Context, visit func(name string, modified time.Time)) error
	// StreamSink returns the sink that commits a stream's epochs to this folder and adds them to log.
	StreamSink(log TableLog) FileProducer
}

// NewTableFolder returns the TableFolder for a job's files. File access is confined to the worker's data roots r.
// NewTableFolder itself touches no file.
func NewTableFolder(r *dataroots.Roots, job *workpb.JobContext, folder string, kind pb.Format) TableFolder {
	l := newFolderLayout(r, job)
	l.path = folder
	l.mode = modeAppend
	l.extension = TableFileExtension
	if kind == pb.Format_FORMAT_ICEBERG {
		l.storedPartitionColumns = len(l.partitionBy)
	}
	for _, computed := range job.GetPlan().GetOutputTable().GetComputed() {
		l.partitionBy = append(slices.Clip(l.partitionBy), computed.GetName())
		l.hasComputedPartitions = true
	}

	// Turn off the layout's handling of retries and bookmarks, because the table's log handles both.
	l.dataFileOwner = cmp.Or(l.bookmarkDraft.GetMarker().GetTag(), l.commitName)
	l.retry = retryInfo{}
	l.bookmarkDraft = nil
	if job.GetSpec().GetFollow() == nil {
		// Use a different staging folder name, so that Discard for a plain folder doesn't remove this staging
		// folder.
		l.commitName += "-table"
	}

	if location.IsURL(folder) {
		return bucketTableFolder{newBucketFolder(r, l)}
	}
	return diskTableFolder{newDiskFolder(r, l)}
}

// IsFileWrittenBy reports whether a table's file was written by owner, which is a job's CommitName or the tag of a
// bookmark's commit.
func IsFileWrittenBy(file, owner string) bool {
	rest, ok := strings.CutPrefix(path.Base(file), "part-"+owner+".")
	return ok && strings.HasSuffix(rest, TableFileExtension)
}

// dataFileName returns the final name of a staged file, inside the given partition folder. The name includes part of
// the staging marker to make it unique, because a restarted job reuses the names of its attempts.
func (l *folderLayout) dataFileName(partition, stagedName string) string {
	return filepath.Join(partition, fmt.Sprintf("part-%s.%.8s-%s%s", l.dataFileOwner, l.stagingMarker, stagedName, TableFileExtension))
}

// VerifyFiles implements TableFolder.
func (l *folderLayout) VerifyFiles(files []*workpb.OutputFile) error {
	if len(l.partitionBy) > 0 && len(files) > maxPartitions {
		return l.tooManyPartitionsError()
	}
	for _, file := range files {
		partition := filepath.Dir(file.GetName())
		isOwn := isSinglePathElement(file.GetAside()) && file.GetName() == l.dataFileName(partition, file.GetAside())
		if !isOwn || !isCleanLocalPath(file.GetName()) || !l.isPartitionFolder(partition, false) {
			return l.forgedCommitError(file.GetName())
		}
	}
	return nil
}

// StagedPath implements TableFolder.
func (l *folderLayout) StagedPath(name string) string {
	return location.Join(l.path, l.stagingFolderName(), name)
}

// checkDataFileNames refuses names that can't be data files of the table. It is called before files are removed,
// because the names may come from a damaged staging folder.
func (l *folderLayout) checkDataFileNames(names ...string) error {
	for _, name := range names {
		if !isCleanLocalPath(name) || !strings.HasSuffix(name, TableFileExtension) {
			return l.forgedCommitError(name)
		}
	}
	return nil
}

// diskTableFolder is the TableFolder of a file system.
type diskTableFolder struct{ *DiskFolder }

// CreateStaging implements TableFolder.
func (d diskTableFolder) CreateStaging(ctx context.Context, suffix string) (string, error) {
	d.stagingMarkerSuffix = suffix
	return d.DiskFolder.CreateStaging(ctx)
}

// Begin implements TableFolder.
func (d diskTableFolder) Begin(ctx context.Context, worker, attempt string) (*TableWriter, error) {
	w, err := d.DiskFolder.Begin(ctx, worker, attempt, nil)
	if err != nil {
		return nil, err
	}
	return newTableWriter(ctx, w.(*fileWriter)), nil
}

// Publish implements TableFolder.
func (d diskTableFolder) Publish(_ context.Context, files []*workpb.OutputFile) error {
	staging, err := d.findStaging()
	if err != nil {
		return err
	}
	return d.moveAllToFinalNames(staging, files)
}

// ReadTail implements TableFolder.
func (d diskTableFolder) ReadTail(_ context.Context, file *workpb.OutputFile, n int64) ([]byte, error) {
	from, err := d.fsys.Open(filepath.Join(d.path, file.GetName()))
	if err != nil {
		return nil, err
	}
	defer from.Close()
	// Ask for one extra byte, to detect a file that is too long.
	return io.ReadAll(io.NewSectionReader(from, file.GetBytes()-n, n+1))
}

// RemoveStagingMarker implements TableFolder.
func (d diskTableFolder) RemoveStagingMarker(context.Context) error {
	if d.checkOwnedFolder(d.StagedPath("")) != nil {
		return nil
	}
	return d.fsys.RemoveAll(d.StagedPath(stagingMarkerName))
}

// RemoveJobFiles implements TableFolder.
func (d diskTableFolder) RemoveJobFiles(ctx context.Context, winners []*workpb.OutputFile, keep bool) error {
	if d.checkOwnedFolder(d.StagedPath("")) != nil {
		return nil
	}
	if keep { // only winners have left the staging folder, so nothing else needs removing
		winners = nil
	}
	// Remove each file's staged name before its final name, because a delayed Publish may still rename the file.
	for _, file := range winners {
		if err := d.checkDataFileNames(file.GetName()); err != nil || !isSinglePathElement(file.GetAside()) {
			return d.forgedCommitError(file.GetName())
		}
		if err := d.Remove(ctx, []string{filepath.Join(d.stagingFolderName(), file.GetAside()), file.GetName()}); err != nil {
			return err
		}
	}
	return d.fsys.RemoveAll(d.StagedPath(""))
}

// Remove implements TableFolder.
func (d diskTableFolder) Remove(_ context.Context, names []string) error {
	for _, name := range names {
		if !isCleanLocalPath(name) || d.hasSymlinkParent(name) {
			return d.forgedCommitError(name)
		}
		if err := ignoreErrNotExist(d.fsys.Remove(filepath.Join(d.path, name))); err != nil {
			return err
		}
	}
	return nil
}

// Walk implements TableFolder.
func (d diskTableFolder) Walk(ctx context.Context, visit func(string, time.Time)) error {
	return d.walkFiles(ctx, visit)
}

// bucketTableFolder is the TableFolder of a bucket.
type bucketTableFolder struct{ *bucketFolder }

// dataFileIndexPrefix is the subfolder of the staging folder that records the job's data files. It has one empty object
// per data file.
const dataFileIndexPrefix = "files/"

// CreateStaging implements TableFolder.
func (b bucketTableFolder) CreateStaging(ctx context.Context, suffix string) (string, error) {
	b.stagingMarkerSuffix = suffix
	return b.bucketFolder.CreateStaging(ctx)
}

// Begin implements TableFolder.
func (b bucketTableFolder) Begin(ctx context.Context, worker, attempt string) (*TableWriter, error) {
	w, err := b.bucketFolder.Begin(ctx, worker, attempt, nil)
	if err != nil {
		return nil, err
	}
	files := w.(*fileWriter)
	files.stager.abandon(nil)
	files.stager = finalNameStager{newBucketStager(ctx, keyRecordingBucket{b.bucket, b}, b.keyPrefix), files}
	return newTableWriter(ctx, files), nil
}

// finalNameStager is a stager that gives each file its final name.
type finalNameStager struct {
	*bucketStager
	owner *fileWriter
}

func (s finalNameStager) createFile(stagedName string) error {
	return s.bucketStager.createFile(s.owner.layout.dataFileName(s.owner.currentFile.GetName(), stagedName))
}

// keyRecordingBucket wraps a bucket, and records the name of each new object in the staging folder. RemoveJobFiles uses
// these records to find the job's objects without listing the whole table.
type keyRecordingBucket struct {
	bucket.Bucket
	table bucketTableFolder
}

// Create implements bucket.Bucket.
func (b keyRecordingBucket) Create(ctx context.Context, key string, content io.Reader) error {
	name := strings.TrimPrefix(key, b.table.keyPrefix)
	indexKey := b.table.stagedKey(dataFileIndexPrefix + name)
	if len(indexKey) > maxKeyBytes {
		return processor.Fatal("the key of %.100s… in %s would be too long: use shorter values for the partitions", name, b.table.path)
	}
	if err := b.Bucket.Create(ctx, indexKey, bytes.NewReader(nil)); err != nil {
		return err
	}
	return b.Bucket.Create(ctx, key, content)
}

// Publish implements TableFolder.
func (b bucketTableFolder) Publish(ctx context.Context, _ []*workpb.OutputFile) error {
	return b.checkStagingMarker(ctx)
}

// ReadTail implements TableFolder.
func (b bucketTableFolder) ReadTail(ctx context.Context, file *workpb.OutputFile, n int64) ([]byte, error) {
	from, err := b.bucket.Read(ctx, bucket.Object{Key: b.keyPrefix + file.GetName()}, file.GetBytes()-n, n+1)
	if err != nil {
		return nil, err
	}
	defer from.Close()
	return io.ReadAll(from)
}

// RemoveStagingMarker implements TableFolder.
func (b bucketTableFolder) RemoveStagingMarker(ctx context.Context) error {
	// This worker can't open the bucket, so it has written nothing.
	if b.openErr != nil {
		return nil
	}
	if _, err := b.bucket.Stat(ctx, b.stagedKey(stagingMarkerName)); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return b.bucket.Delete(ctx, b.stagedKey(stagingMarkerName))
}

// RemoveJobFiles implements TableFolder. It first removes the objects that record the data files' names, and only then
// the rest of the staging folder, which says which files to keep. In the opposite order, a later call could mistake the
// files of winning attempts for those of losing attempts.
func (b bucketTableFolder) RemoveJobFiles(ctx context.Context, winners []*workpb.OutputFile, keep bool) error {
	if b.openErr != nil {
		return nil
	}
	keys, err := b.listStagedKeys(ctx)
	if err != nil {
		return err
	}

	kept := map[string]bool{}
	for _, file := range winners {
		kept[file.GetName()] = keep
	}
	var names, indexKeys, rest []string
	for _, key := range keys {
		if name, ok := strings.CutPrefix(key, b.stagedKey(dataFileIndexPrefix)); ok {
			names = append(names, name)
			indexKeys = append(indexKeys, key)
		} else {
			rest = append(rest, key)
		}
	}

	if err := b.checkDataFileNames(names...); err != nil {
		return err
	}
	if err := b.Remove(ctx, slices.DeleteFunc(names, func(name string) bool { return kept[name] })); err != nil {
		return err
	}
	if err := b.bucket.Delete(ctx, indexKeys...); err != nil {
		return err
	}
	return b.deleteLastStagedKeys(ctx, rest)
}

// Remove implements TableFolder.
func (b bucketTableFolder) Remove(ctx context.Context, names []string) error {
	keys := make([]string, len(names))
	for i, name := range names {
		keys[i] = b.keyPrefix + name
		if !isCleanLocalPath(name) {
			return b.forgedCommitError(name)
		}
	}
	return b.bucket.Delete(ctx, keys...)
}

// Walk implements TableFolder.
func (b bucketTableFolder) Walk(ctx context.Context, visit func(string, time.Time)) error {
	if b.openErr != nil {
		return b.openErr
	}
	return b.walkFiles(ctx, visit)
}
