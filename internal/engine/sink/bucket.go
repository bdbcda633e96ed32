package sink

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const (
	// maxKeyBytes is the longest key that all clouds accept.
	maxKeyBytes = 1024
	// maxWordBytes limits the size of the small objects that hold a staging marker or a commit's verdict.
	maxWordBytes = 64
)

// emptyName is the name of an empty staged object. The commit creates the success mark by copying this object.
const emptyName = "empty"

// bucketFolder is a job's output folder in a bucket.
type bucketFolder struct {
	layout
	*epochs
	bucket  bucket.Bucket
	refused error  // the error that left the field bucket nil, if any
	prefix  string // the common prefix of all keys; either empty, or ends with a slash
	// resumes is true if the commit was restored from its stored record. Such a commit need not stop other jobs,
	// because the original commit stopped them before it wrote the record.
	resumes bool
}

func inBucket(r *roots.Roots, l layout) *bucketFolder {
	f := &bucketFolder{layout: l}
	f.epochs = &epochs{output: &f.layout, progress: bucketProgress{f}}
	f.path = location.Clean(f.path)
	f.bucket, f.prefix, f.refused = r.WritableBucket(f.path)
	if f.refused != nil {
		f.refused = processor.Ineligible("the output folder: %v", f.refused)
	}
	if f.prefix != "" {
		f.prefix += "/"
	}
	return f
}

// staged returns the key of a name in the staging folder.
func (f *bucketFolder) staged(name string) string { return f.prefix + f.hidden() + "/" + name }

// Check fails if the folder's name is taken by an object. It also fails if the job needs an empty folder and the
// folder has objects.
func (f *bucketFolder) Check(ctx context.Context) error {
	if f.refused != nil {
		return f.refused
	}
	// Ignore Stat errors other than an outage, because an access policy may allow only the keys below the folder.
	if f.prefix != "" {
		if o, err := f.bucket.Stat(ctx, strings.TrimSuffix(f.prefix, "/")); errors.Is(err, bucket.ErrUnavailable) {
			return err
		} else if err == nil && o.Size > 0 {
			return processor.Fatal("the output folder %s is an object: name a folder", f.path)
		}
	}
	if f.mode != needsEmpty {
		_, err := f.ownOutput(ctx, f.walk)
		return err
	}
	for o, err := range f.bucket.List(ctx, f.prefix, "", false) {
		if err != nil {
			return err
		}
		if first := f.entryOf(o.Key); !f.isOwnStaging(first) {
			return f.notEmpty(first)
		}
	}
	return nil
}

// isOwnStaging reports whether an entry is a staging folder of this job. That includes the folder of an earlier
// try of the job, which another worker may still be removing.
func (f *bucketFolder) isOwnStaging(entry string) bool {
	own, _, _ := strings.Cut(f.hidden(), retryInfix)
	return entry == own || strings.HasPrefix(entry, own+retryInfix)
}

// entryOf returns the first path element of a key, relative to the folder.
func (f *bucketFolder) entryOf(key string) string {
	first, _, _ := strings.Cut(strings.TrimPrefix(key, f.prefix), "/")
	return first
}

// CheckInputs implements FileTarget.
func (f *bucketFolder) CheckInputs(inputs []*workpb.Fragment) error {
	for _, input := range inputs {
		if f.mode.removes() && within(input.GetPath(), f.path) {
			return f.holdsInput(input.GetPath())
		}
	}
	return nil
}

// Mark implements Target.
func (f *bucketFolder) Mark(ctx context.Context) (string, error) {
	if f.refused != nil {
		return "", f.refused
	}
	if _, err := f.propose(ctx, emptyName, ""); err != nil {
		return "", err
	}
	return f.propose(ctx, markerName, strings.ToLower(rand.Text())+f.conflictSuffix())
}

// propose creates a staged object that contains word, unless another process has already created the object. It
// returns the object's content, so the first proposal wins.
func (f *bucketFolder) propose(ctx context.Context, name, word string) (string, error) {
	err := f.bucket.Create(ctx, f.staged(name), strings.NewReader(word))
	if errors.Is(err, fs.ErrExist) {
		return f.read(ctx, name, maxWordBytes)
	}
	return word, err
}

// read returns the start of a staged object.
func (f *bucketFolder) read(ctx context.Context, name string, maxBytes int64) (string, error) {
	from, err := f.bucket.Read(ctx, bucket.Object{Key: f.staged(name)}, 0, -1)
	if err != nil {
		return "", err
	}
	defer from.Close()
	text, err := io.ReadAll(io.LimitReader(from, maxBytes))
	return string(text), err
}

// unmarked is the error for a staging folder without the job's marker.
type unmarked struct{ error }

// Unwrap returns the failure.
func (u unmarked) Unwrap() error { return u.error }

func isUnmarked(err error) bool { return errors.As(err, new(unmarked)) }

// checkMarker fails unless the staging folder has the job's marker.
func (f *bucketFolder) checkMarker(ctx context.Context) error {
	if f.refused != nil {
		return f.refused
	}
	marker, err := f.read(ctx, markerName, maxWordBytes)
	if errors.Is(err, fs.ErrNotExist) || err == nil && marker != f.marker {
		return unmarked{processor.Ineligible("this worker does not see the marker of the job in the output folder %s: "+
			"another job has overwritten the folder, or the workers use different endpoints for the bucket", f.path)}
	}
	return err
}

// Begin implements Target.
func (f *bucketFolder) Begin(ctx context.Context, worker, attempt string, splits []*workpb.Split) (Writer, error) {
	if err := f.checkMarker(ctx); err != nil {
		return nil, err
	}
	// Make the name unique: a restarted job reuses the names of its attempts, and Create can't replace an object.
	attempt += "-" + rand.Text()[:8]
	return f.begin(f.stager(ctx, splits), worker, attempt, splits)
}

// List implements Target.
func (f *bucketFolder) List(ctx context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	files = f.unpublished(files)
	if err := f.checkMarker(ctx); err != nil {
		return nil, err
	}
	if err := f.checkFolders(files); err != nil {
		return nil, err
	}
	if err := f.finishBeforeList(ctx, f); err != nil {
		return nil, err
	}
	aliases, err := f.settleFolders(ctx, location.Join(f.path, f.hidden()), files)
	if err != nil {
		return nil, err
	}
	names, err := f.names(files)
	if err != nil {
		return nil, err
	}
	if err := f.checkFiles(ctx, files); err != nil {
		return nil, err
	}
	list := &workpb.CommitList{Files: files}
	switch {
	case f.mode.removes():
		list.Remove, err = f.others(ctx, f.cleared(files, aliases), names)
	case f.mode == needsEmpty: // check again: another job may have written to the folder since planning
		err = f.Check(ctx)
	case f.pattern != "":
		_, err = f.replaced(ctx, files)
	}
	if err != nil {
		return nil, err
	}
	return list, f.finishList(ctx, f.walk, list)
}

// checkFiles checks that every file is in the staging folder with the reported size, and that its final key is not
// too long.
func (f *bucketFolder) checkFiles(ctx context.Context, files []*workpb.OutputFile) error {
	sizes := make(map[string]int64, len(files))
	for o, err := range f.bucket.List(ctx, f.staged(""), "", false) {
		if err != nil {
			return err
		}
		sizes[o.Key] = o.Size
	}
	for _, file := range files {
		if size, ok := sizes[f.staged(file.GetAside())]; !ok || size != file.GetBytes() {
			return processor.InputMissing("the output file %s that worker %s wrote is gone from %s, or has changed: run the job again",
				file.GetAside(), file.GetWorker(), f.path)
		}
	}
	return f.checkKeys(files)
}

// checkKeys fails if a file's key would be too long.
func (f *bucketFolder) checkKeys(files []*workpb.OutputFile) error {
	for _, file := range files {
		if key := f.prefix + file.GetName(); len(key) > maxKeyBytes {
			return processor.Fatal("the output file %.100s… in %s would have a key of %d bytes, and at most %d are possible: use shorter names",
				file.GetName(), f.path, len(key), maxKeyBytes)
		}
	}
	return nil
}

// others lists the objects in the given subfolders that are neither staged files nor result files. The success
// mark comes first in the list.
func (f *bucketFolder) others(ctx context.Context, folders []string, isFile map[string]bool) ([][]byte, error) {
	if len(folders) == 0 {
		return nil, nil
	}
	found := make([][][]byte, len(folders))
	err := atOnce(ctx, folders, func(i int, folder string) error {
		for o, err := range f.bucket.List(ctx, f.prefix+folder, "", false) {
			switch name := strings.TrimPrefix(o.Key, f.prefix); {
			case err != nil:
				return fmt.Errorf("list the output folder: %w", err)
			case isFile[name], name == SuccessMark, isStaging(name), isProgress(name):
			case hasDots(name):
				return f.taken(name)
			default:
				found[i] = append(found[i], []byte(name))
			}
		}
		return nil
	})
	return append([][]byte{[]byte(SuccessMark)}, slices.Concat(found...)...), err
}

// isStaging reports whether a name lies in any job's staging folder.
func isStaging(name string) bool {
	return strings.HasPrefix(name, stagingPrefix) && strings.Contains(name, "/")
}

// hasDots reports whether a name has dot segments, which a server may resolve to a path outside the folder.
func hasDots(name string) bool { return location.Location{Key: name}.HasDots() }

// replaced looks up the existing objects that the files would replace. The result has one entry per file, which is
// a zero object if the file's name is free. It fails if the job may not replace one of the objects.
func (f *bucketFolder) replaced(ctx context.Context, files []*workpb.OutputFile) ([]bucket.Object, error) {
	old := make([]bucket.Object, len(files))
	if f.mode != appends && f.pattern == "" {
		return old, nil
	}
	return old, atOnce(ctx, files, func(i int, file *workpb.OutputFile) error {
		o, err := f.bucket.Stat(ctx, f.prefix+file.GetName())
		if err != nil {
			return missingIsNil(err)
		}
		old[i] = o
		if !f.mayReplace(file.GetName()) {
			return f.taken(file.GetName())
		}
		return nil
	})
}

// atOnce calls do for each item, with up to bucket.Requests calls at a time. After an error it starts no more
// calls. It doesn't cancel the running calls, because the server might still carry out a cancelled request later.
func atOnce[T any](ctx context.Context, items []T, do func(int, T) error) error {
	calls, running := errgroup.WithContext(ctx)
	calls.SetLimit(bucket.Requests)
	for i, item := range items {
		if running.Err() != nil {
			break
		}
		calls.Go(func() error { return do(i, item) })
	}
	return cmp.Or(calls.Wait(), ctx.Err())
}
