package uploads

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// JobFiles is one attempt's handle on a job's uploads. It is safe for concurrent use. A nil JobFiles has
// no uploads.
type JobFiles struct {
	*jobUploads
	stageInputs []*pb.Upload // the job's inputs, or one table's files
	cache       *Cache
	ctx         context.Context // the attempt's context

	mu               sync.Mutex
	pinnedCopies     []*localCopy
	pathReplacements []string // pairs of a local path and the client's path, for RestoreClientPaths
}

// Inputs returns the uploads of the source or table that the stage scans, in order.
func (f *JobFiles) Inputs() []*pb.Upload {
	if f == nil {
		return nil
	}
	return f.stageInputs
}

// ForTable returns a JobFiles whose inputs are the uploaded files of a table. It returns nil if the table was not
// uploaded.
func (f *JobFiles) ForTable(t *workpb.Table) *JobFiles {
	if f == nil || f.filesByTable[t.GetName()] == nil {
		return nil
	}
	return &JobFiles{jobUploads: f.jobUploads, stageInputs: f.filesByTable[t.GetName()], cache: f.cache, ctx: f.ctx}
}

// HasWorkDirFiles reports whether any upload belongs in the working directory of the job's programs.
func (f *JobFiles) HasWorkDirFiles() bool { return f != nil && f.hasWorkDirFiles }

// HasPath reports whether path names an uploaded input or table file.
func (f *JobFiles) HasPath(path string) (found bool) {
	if f != nil {
		_, found = f.indexByClientPath[path]
	}
	return found
}

// Open opens an input by its path on the client.
func (f *JobFiles) Open(path string) (*File, error) {
	i, found := f.indexByClientPath[path]
	if !found {
		return nil, &fs.PathError{Op: "open", Path: path, Err: fs.ErrNotExist}
	}
	opened := &File{store: f.cache.store, objectName: f.objectName(i), upload: f.files[i]}
	opened.ctx, opened.cancel = context.WithCancel(f.ctx)
	return opened, nil
}

// objectName returns the name of file i in the store.
func (f *JobFiles) objectName(i int) string {
	return jobdata.UploadName(f.jobNumber, f.deduplicatedIndex(i))
}

// deduplicatedIndex returns the index of the upload that holds the content of file i. This differs from i if the file
// is a duplicate of another upload.
func (f *JobFiles) deduplicatedIndex(i int) int {
	if same := f.files[i].GetSameAs(); same > 0 { // SameAs counts from 1, so that 0 can mean none
		return int(same) - 1
	}
	return i
}

// FetchLocalCopy takes an input's path on the client, and returns the path of a local copy, for code that opens files
// itself. It makes the copy if necessary. The local path is valid until Close.
func (f *JobFiles) FetchLocalCopy(path string) (string, error) {
	i, found := f.indexByClientPath[path]
	if !found {
		return "", &fs.PathError{Op: "open", Path: path, Err: fs.ErrNotExist}
	}

	name := filepath.Base(f.objectName(i))
	if err := f.ensureLocalCopy(i, f.folder, name); err != nil {
		return "", err
	}

	localPath := filepath.Join(f.folder, name)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.pathReplacements = append(f.pathReplacements, localPath, path)
	return localPath, nil
}

// RestoreClientPaths rewrites a failure's texts for the user, replacing the paths of local copies with the client's
// paths.
func (f *JobFiles) RestoreClientPaths(failure *pb.Failure) {
	if f == nil || failure == nil {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	replacer := strings.NewReplacer(f.pathReplacements...)
	failure.Message = replacer.Replace(failure.GetMessage())
	failure.Detail = replacer.Replace(failure.GetDetail())
	failure.Output = replacer.Replace(failure.GetOutput())
}

// InputFolder returns the folder that holds the local copies made by FetchLocalCopy, or "" if there are no inputs.
func (f *JobFiles) InputFolder() string {
	if len(f.Inputs()) == 0 {
		return ""
	}
	return f.folder
}

// FetchWorkDirFiles copies the files that were uploaded for the job's programs into a working directory, and returns
// that directory. It returns "" if there are no such files.
func (f *JobFiles) FetchWorkDirFiles() (string, error) {
	if !f.HasWorkDirFiles() {
		return "", nil
	}

	folder := f.workDir()
	f.mu.Lock()
	f.pathReplacements = append(f.pathReplacements, folder+"/", "")
	f.mu.Unlock()

	for i, file := range f.files {
		// If a retry has uploaded a newer file with the same name, copy only that one.
		if !jobspec.IsWorkDirUpload(file) || f.programIndexByName[file.GetName()] != i {
			continue
		}
		if !filepath.IsLocal(file.GetName()) {
			return "", processor.Fatal("the uploaded file %q would be outside the programs' working directory", file.GetName())
		}
		if err := f.ensureLocalCopy(i, folder, filepath.Clean(file.GetName())); err != nil {
			return "", err
		}
	}
	return folder, nil
}

func (j *jobUploads) workDir() string {
	// A retried job appends its changed files to the list of uploads, so the list's length identifies the version.
	return filepath.Join(j.folder, "version-"+strconv.Itoa(len(j.files)), "programs")
}

// Close releases the copies that f holds, so that they can be evicted.
func (f *JobFiles) Close() {
	if f != nil {
		f.cache.unpinCopies(f.pinnedCopies) // f.mu is not needed, because all other calls on f have returned
	}
}

// ensureLocalCopy makes sure that a folder has a copy of file i under the given name. The folder may be lent to
// programs.
func (f *JobFiles) ensureLocalCopy(i int, folder, name string) error {
	// Reserve the space. The pin prevents eviction until f is closed.
	c, err := f.cache.pinCopy(f.jobUploads, filepath.Join(folder, name), f.files[i].GetSizeBytes(), f.files[i].GetProgram())
	if err != nil {
		if f.cache.OnFull != nil && f.files[i].GetSizeBytes() <= f.cache.maxBytes {
			f.cache.OnFull()
		}
		return err
	}
	f.mu.Lock()
	f.pinnedCopies = append(f.pinnedCopies, c)
	f.mu.Unlock()

	// Several attempts may need the same copy. One of them downloads it while the others wait for the lock.
	defer netwait.BeginWaitOnMeter(f.ctx, &c.networkWait)()
	select {
	case c.downloadLock <- struct{}{}:
		defer func() { <-c.downloadLock }()
	case <-f.ctx.Done():
		return context.Cause(f.ctx)
	}

	if err := os.MkdirAll(folder, 0o700); err != nil {
		return err
	}
	dir, err := sandboxdir.Open(folder)
	if err != nil {
		return err
	}
	defer dir.Close()
	if info, err := dir.Lstat(name); err == nil && info.Size() == c.size { // already downloaded
		return nil
	}

	if err := f.download(netwait.WithMeter(f.ctx, &c.networkWait), i, dir, name); err != nil {
		return err
	}
	if info, err := dir.Lstat(name); err == nil {
		c.modTime = info.ModTime()
	}
	return nil
}

// localCopy is a local copy of a file, or the space reserved for one.
type localCopy struct {
	job           *jobUploads
	path          string
	size          int64
	isProgramFile bool          // the file may be a running program, so it isn't evicted until its job ends
	pinCount      int           // the number of pins; guarded by Cache.mu
	downloadLock  chan struct{} // a cancellable mutex for checking and fetching the copy
	networkWait   netwait.Meter // measures how long the fetch waits for the network
	modTime       time.Time     // the modification time after the fetch; guarded by downloadLock
}

// download downloads upload i to a local file. The file is renamed to its final name only after its hash is verified.
func (f *JobFiles) download(ctx context.Context, i int, dir *sandboxdir.Folder, name string) error {
	frames, err := jobdata.OpenRange(ctx, f.cache.store, f.objectName(i), 0, -1)
	if err != nil {
		return err
	}
	defer frames.Close()

	partialName := filepath.Join(filepath.Dir(name), ".part-"+rand.Text()) // hidden from FindModifiedFile, and unlike any upload's name
	file, err := dir.Create(partialName, 0o700)
	if err != nil {
		return err
	}
	_, err = io.Copy(file, jobdata.NewUploadVerifier(f.files[f.deduplicatedIndex(i)], frames.ContentReader()))
	if errors.Is(err, jobdata.ErrUploadHashMismatch) {
		err = frames.ReportDamage("it differs from the file " + f.files[i].GetPath())
	}
	if err = errors.Join(err, file.Close()); err != nil {
		return errors.Join(err, dir.Remove(partialName))
	}

	// Wait for any fork in progress. If this process forked while the file was being written, the child keeps the
	// file open until it calls exec. Running the file in that time would fail with ETXTBSY.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	return dir.Move(partialName, dir, name)
}
