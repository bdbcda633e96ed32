package sink

import (
	"bufio"
	"context"
	"errors"
	"io"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// progressFolderPrefix begins the name of a stream's progress folder, which lies in its output folder.
const progressFolderPrefix = "_progress-"

func (l *folderLayout) progressFolderName() string { return progressFolderPrefix + l.commitName }

// isProgressPath reports whether a name is, or lies in, any stream's progress folder. A job that overwrites the output
// folder leaves progress folders alone: the stream may still be running, and would write records twice without its
// committed offsets.
func isProgressPath(name string) bool { return strings.HasPrefix(name, progressFolderPrefix) }

// progressFolder is the set of file operations that epochCommitter needs, on a file system or in a bucket.
type progressFolder interface {
	// open fails unless the stream may write here.
	open(ctx context.Context) error
	// newStager returns a stager that creates files in the progress folder.
	newStager(ctx context.Context) fileStager
	// list returns the names of the files in the progress folder. A file is sure to be listed if it exists for the
	// whole duration of the call.
	list(ctx context.Context) ([]string, error)
	read(ctx context.Context, name string) (io.ReadCloser, error)
	// checkFinalNames fails if a file's final name can't be used in the output folder.
	checkFinalNames(files []*workpb.OutputFile) error
	// publishStaged durably moves or copies staged files into the output folder. It skips missing files.
	publishStaged(ctx context.Context, files []*workpb.OutputFile) error
	// remove deletes the named files, and ignores missing files.
	remove(ctx context.Context, names []string) error
}

// diskProgressFolder is the progressFolder of a DiskFolder.
type diskProgressFolder struct{ folder *DiskFolder }

func (d diskProgressFolder) path(name string) string {
	return filepath.Join(d.folder.path, d.folder.progressFolderName(), name)
}

func (d diskProgressFolder) open(ctx context.Context) error {
	f := d.folder
	if err := f.fsys.CheckWritable(f.path); err != nil {
		return processor.Ineligible("%v", err)
	}
	if err := f.Check(ctx); err != nil {
		return err
	}

	if err := f.fsys.MkdirAll(d.path("")); err != nil {
		return processor.Ineligible("%v", err)
	}
	if err := f.checkOwnedFolder(d.path("")); err != nil {
		return processor.Ineligible("%v; use another output folder", err)
	}
	return f.syncDir(f.path)
}

// newStager returns a stager with a small buffer. A large buffer wouldn't help: most progress files are empty, and
// encoders already write in large chunks.
func (d diskProgressFolder) newStager(context.Context) fileStager {
	return dirSyncingStager{&diskStager{Writer: bufio.NewWriter(nil), fsys: d.folder.fsys, stagingDir: d.path("")}, d.folder}
}

// dirSyncingStager is a stager that also syncs the folder, so that its files' directory entries are durable.
type dirSyncingStager struct {
	*diskStager
	output *DiskFolder
}

func (s dirSyncingStager) waitDurable() error { return s.output.syncDir(s.stagingDir) }

func (d diskProgressFolder) list(context.Context) (names []string, _ error) {
	entries, err := d.folder.fsys.ReadDir(d.path(""))
	for _, entry := range entries {
		names = append(names, entry.Name())
	}
	return names, err
}

func (d diskProgressFolder) read(_ context.Context, name string) (io.ReadCloser, error) {
	return d.folder.fsys.Open(d.path(name))
}

func (d diskProgressFolder) checkFinalNames(files []*workpb.OutputFile) error {
	return d.folder.checkCaseCollisions(d.path(""), files)
}

func (d diskProgressFolder) publishStaged(_ context.Context, files []*workpb.OutputFile) error {
	return d.folder.moveAllToFinalNames(d.path(""), files)
}

// moveAllToFinalNames durably moves staged files from the given folder to their final names. It skips missing files.
func (f *DiskFolder) moveAllToFinalNames(folder string, files []*workpb.OutputFile) error {
	changed := map[string]bool{} // the folders to sync: all ancestors of the files
	for _, file := range files {
		if err := f.moveToFinalName(folder, file); err != nil {
			return err
		}
		for dir := filepath.Dir(file.GetName()); !changed[dir]; dir = filepath.Dir(dir) {
			changed[dir] = true
		}
	}

	for dir := range changed {
		if err := ignoreErrNotExist(f.syncDir(filepath.Join(f.path, dir))); err != nil {
			return err
		}
	}
	return nil
}

// moveToFinalName moves one staged file, unless another worker has already moved it.
func (f *DiskFolder) moveToFinalName(folder string, file *workpb.OutputFile) error {
	from := filepath.Join(folder, file.GetAside())
	to := filepath.Join(f.path, file.GetName())
	if f.hasSymlinkParent(file.GetName()) {
		return f.nameTakenError(filepath.Dir(file.GetName()))
	}
	if err := f.fsys.MkdirAll(filepath.Dir(to)); err != nil {
		return err
	}

	err := f.fsys.Rename(from, to)
	// Either the staged file is gone, or an overwriting job has just removed the destination folder. Find out
	// which.
	if errors.Is(err, fs.ErrNotExist) {
		if _, statErr := f.fsys.Lstat(from); statErr != nil {
			return ignoreErrNotExist(statErr)
		}
	}
	return err
}

func (d diskProgressFolder) remove(_ context.Context, names []string) error {
	for _, name := range names {
		if err := d.folder.fsys.RemoveAll(d.path(name)); err != nil {
			return err
		}
	}
	return nil
}

// bucketProgressFolder is the progressFolder of a bucketFolder.
type bucketProgressFolder struct{ folder *bucketFolder }

func (b bucketProgressFolder) key(name string) string {
	return b.folder.keyPrefix + b.folder.progressFolderName() + "/" + name
}

func (b bucketProgressFolder) open(ctx context.Context) error { return b.folder.Check(ctx) }

func (b bucketProgressFolder) newStager(ctx context.Context) fileStager {
	return newBucketStager(ctx, b.folder.bucket, b.key(""))
}

func (b bucketProgressFolder) list(ctx context.Context) (names []string, _ error) {
	for o, err := range b.folder.bucket.List(ctx, b.key(""), "", false) {
		if err != nil {
			return nil, err
		}
		names = append(names, strings.TrimPrefix(o.Key, b.key("")))
	}
	return names, nil
}

func (b bucketProgressFolder) read(ctx context.Context, name string) (io.ReadCloser, error) {
	return b.folder.bucket.Read(ctx, bucket.Object{Key: b.key(name)}, 0, -1)
}

func (b bucketProgressFolder) checkFinalNames(files []*workpb.OutputFile) error {
	return b.folder.checkKeyLengths(files)
}

func (b bucketProgressFolder) publishStaged(ctx context.Context, files []*workpb.OutputFile) error {
	return forEachConcurrently(ctx, files, func(_ int, file *workpb.OutputFile) error {
		staged := bucket.Object{Key: b.key(file.GetAside()), Size: file.GetBytes()}
		return ignoreErrNotExist(b.folder.bucket.Copy(ctx, staged, b.folder.keyPrefix+file.GetName()))
	})
}

func (b bucketProgressFolder) remove(ctx context.Context, names []string) error {
	keys := make([]string, len(names))
	for i, name := range names {
		keys[i] = b.key(name)
	}
	return b.folder.bucket.Delete(ctx, keys...)
}
