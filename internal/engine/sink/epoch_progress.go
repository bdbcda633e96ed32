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

// progressPrefix begins the name of a stream's progress folder, which lies in its output folder.
const progressPrefix = "_progress-"

func (f *layout) progressName() string { return progressPrefix + f.job }

// isProgress reports whether a name is, or lies in, any stream's progress folder. A job that overwrites the output
// folder leaves progress folders alone: the stream may still be running, and would write records twice without its
// committed offsets.
func isProgress(name string) bool { return strings.HasPrefix(name, progressPrefix) }

// progressFolder is the set of file operations that the type epochs needs, on a file system or in a bucket.
type progressFolder interface {
	// open fails unless the stream may write here.
	open(ctx context.Context) error
	// stager returns a stager that creates files in the progress folder.
	stager(ctx context.Context) stager
	// list returns the names of the files in the progress folder. A file is sure to be listed if it exists for the
	// whole duration of the call.
	list(ctx context.Context) ([]string, error)
	read(ctx context.Context, name string) (io.ReadCloser, error)
	// checkNames fails if a file's final name can't be used in the output folder.
	checkNames(files []*workpb.OutputFile) error
	// place durably moves or copies staged files into the output folder. It skips missing files.
	place(ctx context.Context, files []*workpb.OutputFile) error
	// remove deletes the named files, and ignores missing files.
	remove(ctx context.Context, names []string) error
}

// diskProgress is the progressFolder of a Folder.
type diskProgress struct{ folder *Folder }

func (d diskProgress) path(name string) string {
	return filepath.Join(d.folder.path, d.folder.progressName(), name)
}

func (d diskProgress) open(ctx context.Context) error {
	f := d.folder
	if err := f.roots.CheckWritable(f.path); err != nil {
		return processor.Ineligible("%v", err)
	}
	if err := f.Check(ctx); err != nil {
		return err
	}
	if err := f.roots.MkdirAll(d.path("")); err != nil {
		return processor.Ineligible("%v", err)
	}
	if err := f.checkOwn(d.path("")); err != nil {
		return processor.Ineligible("%v; use another output folder", err)
	}
	return f.sync(f.path)
}

// stager returns a stager with a small buffer. A large buffer wouldn't help: most progress files are empty, and
// encoders already write in large pieces.
func (d diskProgress) stager(context.Context) stager {
	return syncingStager{&diskStager{Writer: bufio.NewWriter(nil), roots: d.folder.roots, folder: d.path("")}, d.folder}
}

// syncingStager is a stager that also syncs the folder, so that its files' directory entries are durable.
type syncingStager struct {
	*diskStager
	output *Folder
}

func (s syncingStager) wait() error { return s.output.sync(s.folder) }

func (d diskProgress) list(context.Context) (names []string, _ error) {
	entries, err := d.folder.roots.ReadDir(d.path(""))
	for _, entry := range entries {
		names = append(names, entry.Name())
	}
	return names, err
}

func (d diskProgress) read(_ context.Context, name string) (io.ReadCloser, error) {
	return d.folder.roots.Open(d.path(name))
}

func (d diskProgress) checkNames(files []*workpb.OutputFile) error {
	return d.folder.checkCase(d.path(""), files)
}

func (d diskProgress) place(_ context.Context, files []*workpb.OutputFile) error {
	return d.folder.moveOut(d.path(""), files)
}

// moveOut durably moves staged files from the given folder to their final names. It skips missing files.
func (f *Folder) moveOut(folder string, files []*workpb.OutputFile) error {
	changed := map[string]bool{}
	for _, file := range files {
		if err := f.moveFile(folder, file); err != nil {
			return err
		}
		for dir := filepath.Dir(file.GetName()); !changed[dir]; dir = filepath.Dir(dir) {
			changed[dir] = true
		}
	}
	for dir := range changed {
		if err := missingIsNil(f.sync(filepath.Join(f.path, dir))); err != nil {
			return err
		}
	}
	return nil
}

func (f *Folder) moveFile(folder string, file *workpb.OutputFile) error {
	from := filepath.Join(folder, file.GetAside())
	to := filepath.Join(f.path, file.GetName())
	if f.crossesLink(file.GetName()) {
		return f.taken(filepath.Dir(file.GetName()))
	}
	if err := f.roots.MkdirAll(filepath.Dir(to)); err != nil {
		return err
	}
	err := f.roots.Rename(from, to)
	// Either the staged file is gone, or an overwriting job has just removed the destination folder. Find out
	// which.
	if errors.Is(err, fs.ErrNotExist) {
		if _, gone := f.roots.Lstat(from); gone != nil {
			return missingIsNil(gone)
		}
	}
	return err
}

func (d diskProgress) remove(_ context.Context, names []string) error {
	for _, name := range names {
		if err := d.folder.roots.RemoveAll(d.path(name)); err != nil {
			return err
		}
	}
	return nil
}

// bucketProgress is the progressFolder of a bucketFolder.
type bucketProgress struct{ folder *bucketFolder }

func (b bucketProgress) key(name string) string {
	return b.folder.prefix + b.folder.progressName() + "/" + name
}

func (b bucketProgress) open(ctx context.Context) error { return b.folder.Check(ctx) }

func (b bucketProgress) stager(ctx context.Context) stager {
	return newUploader(ctx, b.folder.bucket, b.key(""))
}

func (b bucketProgress) list(ctx context.Context) (names []string, _ error) {
	for o, err := range b.folder.bucket.List(ctx, b.key(""), "", false) {
		if err != nil {
			return nil, err
		}
		names = append(names, strings.TrimPrefix(o.Key, b.key("")))
	}
	return names, nil
}

func (b bucketProgress) read(ctx context.Context, name string) (io.ReadCloser, error) {
	return b.folder.bucket.Read(ctx, bucket.Object{Key: b.key(name)}, 0, -1)
}

func (b bucketProgress) checkNames(files []*workpb.OutputFile) error {
	return b.folder.checkKeys(files)
}

func (b bucketProgress) place(ctx context.Context, files []*workpb.OutputFile) error {
	return atOnce(ctx, files, func(_ int, file *workpb.OutputFile) error {
		staged := bucket.Object{Key: b.key(file.GetAside()), Size: file.GetBytes()}
		return missingIsNil(b.folder.bucket.Copy(ctx, staged, b.folder.prefix+file.GetName()))
	})
}

func (b bucketProgress) remove(ctx context.Context, names []string) error {
	keys := make([]string, len(names))
	for i, name := range names {
		keys[i] = b.key(name)
	}
	return b.folder.bucket.Delete(ctx, keys...)
}
