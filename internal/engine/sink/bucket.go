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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file stages a job's files in a bucket, and plans their commit. Attempts upload objects into the job's staging
// folder, which also holds a random marker. A worker checks the marker before it acts, because a missing marker means
// that the job has ended or that another job has overwritten the folder. bucket_commit.go applies the commit, and
// bucket_undo.go undoes it.

const (
	// maxKeyBytes is the longest key that all clouds accept.
	maxKeyBytes = 1024
	// maxControlObjectBytes limits the size of the small objects that hold a staging marker or a commit's verdict.
	maxControlObjectBytes = 64
)

// emptyObjectName is the name of an empty staged object. The commit creates the success mark by copying this object.
const emptyObjectName = "empty"

// bucketFolder is a job's output folder in a bucket.
type bucketFolder struct {
	folderLayout
	*epochCommitter
	bucket    bucket.Bucket
	openErr   error  // the error that left the field bucket nil, if any
	keyPrefix string // the common prefix of all keys; either empty, or ends with a slash
}

func newBucketFolder(r *dataroots.Roots, l folderLayout) *bucketFolder {
	f := &bucketFolder{folderLayout: l}
	f.epochCommitter = &epochCommitter{output: &f.folderLayout, progress: bucketProgressFolder{f}}
	f.path = location.Clean(f.path)
	f.bucket, f.keyPrefix, f.openErr = r.WritableBucket(f.path)
	if f.openErr != nil {
		f.openErr = processor.Ineligible("the output folder: %v", f.openErr)
	}
	if f.keyPrefix != "" {
		f.keyPrefix += "/"
	}
	return f
}

// stagedKey returns the key of a name in the staging folder.
func (f *bucketFolder) stagedKey(name string) string {
	return f.keyPrefix + f.stagingFolderName() + "/" + name
}

// Check fails if the folder's name is taken by an object. It also fails if the job needs an empty folder and the
// folder has objects.
func (f *bucketFolder) Check(ctx context.Context) error {
	if f.openErr != nil {
		return f.openErr
	}

	// Ignore Stat errors other than an outage, because an access policy may allow only the keys below the folder.
	if f.keyPrefix != "" {
		if o, err := f.bucket.Stat(ctx, strings.TrimSuffix(f.keyPrefix, "/")); errors.Is(err, bucket.ErrUnavailable) {
			return err
		} else if err == nil && o.Size > 0 {
			return processor.Fatal("the output folder %s is an object: name a folder", f.path)
		}
	}

	if f.mode != modeRequireEmpty {
		_, err := f.findEarlierOutput(ctx, f.walkFiles)
		return err
	}
	for o, err := range f.bucket.List(ctx, f.keyPrefix, "", false) {
		if err != nil {
			return err
		}
		if first := f.firstPathElement(o.Key); !f.isOwnStagingFolder(first) && !isAdoptionMarker(first) {
			return f.notEmptyError(first)
		}
	}
	return nil
}

// isOwnStagingFolder reports whether an entry is a staging folder of this job. That includes the folder of an earlier
// try of the job, which another worker may still be removing.
func (f *bucketFolder) isOwnStagingFolder(entry string) bool {
	own, _, _ := strings.Cut(f.stagingFolderName(), retryNumberSeparator)
	return entry == own || strings.HasPrefix(entry, own+retryNumberSeparator)
}

// firstPathElement returns the first path element of a key, relative to the folder.
func (f *bucketFolder) firstPathElement(key string) string {
	first, _, _ := strings.Cut(strings.TrimPrefix(key, f.keyPrefix), "/")
	return first
}

// CheckInputsPreserved implements OutputFolder.
func (f *bucketFolder) CheckInputsPreserved(inputs []*workpb.Fragment) error {
	for _, input := range inputs {
		if f.mode.removesOldFiles() && isWithinFolder(input.GetPath(), f.path) {
			return f.containsInputError(input.GetPath())
		}
	}
	return nil
}

// CreateStaging implements StagedTarget.
func (f *bucketFolder) CreateStaging(ctx context.Context) (string, error) {
	if f.openErr != nil {
		return "", f.openErr
	}
	if _, err := f.createOrReadStaged(ctx, emptyObjectName, ""); err != nil {
		return "", err
	}
	return f.createOrReadStaged(ctx, stagingMarkerName, strings.ToLower(rand.Text())+f.conflictMarkerSuffix())
}

// createOrReadStaged creates a staged object that has the given content, unless another process has already created the
// object. It returns the object's content, so the first proposal wins.
func (f *bucketFolder) createOrReadStaged(ctx context.Context, name, content string) (string, error) {
	err := f.bucket.Create(ctx, f.stagedKey(name), strings.NewReader(content))
	if errors.Is(err, fs.ErrExist) {
		return f.readStaged(ctx, name, maxControlObjectBytes)
	}
	return content, err
}

// readStaged returns the start of a staged object.
func (f *bucketFolder) readStaged(ctx context.Context, name string, maxBytes int64) (string, error) {
	from, err := f.bucket.Read(ctx, bucket.Object{Key: f.stagedKey(name)}, 0, -1)
	if err != nil {
		return "", err
	}
	defer from.Close()
	text, err := io.ReadAll(io.LimitReader(from, maxBytes))
	return string(text), err
}

// missingMarkerError is the error for a staging folder without the job's marker.
type missingMarkerError struct{ error }

// Unwrap returns the failure.
func (e missingMarkerError) Unwrap() error { return e.error }

func isMissingMarker(err error) bool { return errors.As(err, new(missingMarkerError)) }

// checkStagingMarker fails unless the staging folder has the job's marker.
func (f *bucketFolder) checkStagingMarker(ctx context.Context) error {
	if f.openErr != nil {
		return f.openErr
	}
	marker, err := f.readStaged(ctx, stagingMarkerName, maxControlObjectBytes)
	if errors.Is(err, fs.ErrNotExist) || err == nil && marker != f.stagingMarker {
		return missingMarkerError{processor.Ineligible("this worker does not see the marker of the job in the output folder %s: "+
			"another job has overwritten the folder, or the workers use different endpoints for the bucket", f.path)}
	}
	return err
}

// Begin implements StagedTarget.
func (f *bucketFolder) Begin(ctx context.Context, worker, attempt string, splits []*workpb.Split) (AttemptWriter, error) {
	if err := f.checkStagingMarker(ctx); err != nil {
		return nil, err
	}
	// Make the name unique: a restarted job reuses the names of its attempts, and Create can't replace an object.
	attempt += "-" + rand.Text()[:8]
	return f.beginAttempt(f.newStager(ctx, splits), worker, attempt, splits)
}

// PlanCommit implements StagedTarget.
func (f *bucketFolder) PlanCommit(ctx context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	files = f.dropPublishedFiles(files)
	if err := f.checkStagingMarker(ctx); err != nil {
		return nil, err
	}
	if err := f.checkPartitionFolders(files); err != nil {
		return nil, err
	}

	if err := f.finishOtherJobsCommits(ctx, f); err != nil {
		return nil, err
	}
	aliases, err := f.assignPartitionFolders(ctx, location.Join(f.path, f.stagingFolderName()), files)
	if err != nil {
		return nil, err
	}
	if err := f.assignFinalNames(files); err != nil {
		return nil, err
	}
	if err := f.checkStagedFiles(ctx, files); err != nil {
		return nil, err
	}
	return f.buildCommitList(ctx, files, aliases)
}

// reviseCommitList implements claimFolder.
func (f *bucketFolder) reviseCommitList(ctx context.Context, planned *workpb.CommitList) (*workpb.CommitList, error) {
	if err := f.claimBookmarkMarker(ctx, f, planned); err != nil {
		return nil, err
	}
	if f.bookmarkDraft != nil { // see DiskFolder.reviseCommitList
		if err := f.checkStagedFiles(ctx, planned.GetFiles()); err != nil {
			return nil, err
		}
	}
	if f.onlyAppendsParts() {
		return planned, nil
	}

	aliases, err := f.findPartitionAliases(ctx, location.Join(f.path, f.stagingFolderName()), planned.GetFiles())
	if err != nil {
		return nil, err
	}
	return f.buildCommitList(ctx, planned.GetFiles(), aliases)
}

// buildCommitList returns the commit list for files that have their final names, given the folder's current content.
func (f *bucketFolder) buildCommitList(
	ctx context.Context, files []*workpb.OutputFile, aliases []string,
) (_ *workpb.CommitList, err error) {
	list := &workpb.CommitList{Files: files}
	switch {
	case f.mode.removesOldFiles():
		list.Remove, err = f.listObsoleteObjects(ctx, f.foldersToClear(files, aliases), resultNames(files))
	case f.mode == modeRequireEmpty: // check again: another job may have written to the folder since planning
		err = f.Check(ctx)
	case f.namePattern != "": // fail early if a name is taken
		_, err = f.statReplacedObjects(ctx, files)
	}
	if err != nil {
		return nil, err
	}
	return list, f.addOwnOutputRemovals(ctx, f.walkFiles, list)
}

// checkStagedFiles checks that every file is in the staging folder with the reported size, and that its final key is
// not too long.
func (f *bucketFolder) checkStagedFiles(ctx context.Context, files []*workpb.OutputFile) error {
	sizes := make(map[string]int64, len(files))
	for o, err := range f.bucket.List(ctx, f.stagedKey(""), "", false) {
		if err != nil {
			return err
		}
		sizes[o.Key] = o.Size
	}
	for _, file := range files {
		if size, ok := sizes[f.stagedKey(file.GetAside())]; !ok || size != file.GetBytes() {
			return processor.InputMissing("the output file %s that worker %s wrote is gone from %s, or has changed: run the job again",
				file.GetAside(), file.GetWorker(), f.path)
		}
	}
	return f.checkKeyLengths(files)
}

// checkKeyLengths fails if a file's key would be too long.
func (f *bucketFolder) checkKeyLengths(files []*workpb.OutputFile) error {
	for _, file := range files {
		if key := f.keyPrefix + file.GetName(); len(key) > maxKeyBytes {
			return processor.Fatal("the output file %.100s… in %s would have a key of %d bytes, and at most %d are possible: use shorter names",
				file.GetName(), f.path, len(key), maxKeyBytes)
		}
	}
	return nil
}

// listObsoleteObjects lists the objects in the given subfolders that are neither staged files nor result files. The
// success mark comes first in the list.
func (f *bucketFolder) listObsoleteObjects(ctx context.Context, folders []string, isFile map[string]bool) ([][]byte, error) {
	if len(folders) == 0 {
		return nil, nil
	}

	found := make([][][]byte, len(folders))
	err := forEachConcurrently(ctx, folders, func(i int, folder string) error {
		for o, err := range f.bucket.List(ctx, f.keyPrefix+folder, "", false) {
			switch name := strings.TrimPrefix(o.Key, f.keyPrefix); {
			case err != nil:
				return fmt.Errorf("list the output folder: %w", err)
			case isFile[name], name == SuccessFileName, isStagingPath(name), isProgressPath(name): // these stay
			case hasDotSegments(name):
				return f.nameTakenError(name)
			default:
				found[i] = append(found[i], []byte(name))
			}
		}
		return nil
	})
	return append([][]byte{[]byte(SuccessFileName)}, slices.Concat(found...)...), err
}

// isStagingPath reports whether a name lies in any job's staging folder.
func isStagingPath(name string) bool {
	return strings.HasPrefix(name, stagingPrefix) && strings.Contains(name, "/")
}

// hasDotSegments reports whether a name has dot segments, which a server may resolve to a path outside the folder.
func hasDotSegments(name string) bool { return location.Location{Key: name}.HasDotSegments() }

// statReplacedObjects looks up the existing objects that the files would replace. The result has one entry per file,
// which is a zero object if the file's name is free. It fails if the job may not replace one of the objects.
func (f *bucketFolder) statReplacedObjects(ctx context.Context, files []*workpb.OutputFile) ([]bucket.Object, error) {
	old := make([]bucket.Object, len(files))
	if f.mode != modeAppend && f.namePattern == "" {
		return old, nil
	}
	return old, forEachConcurrently(ctx, files, func(i int, file *workpb.OutputFile) error {
		o, err := f.bucket.Stat(ctx, f.keyPrefix+file.GetName())
		if err != nil {
			return ignoreErrNotExist(err)
		}
		old[i] = o
		if !f.mayReplace(file.GetName()) {
			return f.nameTakenError(file.GetName())
		}
		return nil
	})
}

// forEachConcurrently calls do for each item, with up to bucket.DefaultConcurrency calls at a time. After an error it
// starts no more calls. It doesn't cancel the running calls, because the server might still carry out a cancelled
// request later.
func forEachConcurrently[T any](ctx context.Context, items []T, do func(int, T) error) error {
	calls, running := errgroup.WithContext(ctx)
	calls.SetLimit(bucket.DefaultConcurrency)
	for i, item := range items {
		if running.Err() != nil {
			break
		}
		calls.Go(func() error { return do(i, item) })
	}
	return cmp.Or(calls.Wait(), ctx.Err())
}
