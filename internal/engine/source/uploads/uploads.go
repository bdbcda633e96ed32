// Package uploads gives a worker access to the files that clients have uploaded to the store. Text
// is read from the store by range. Code that needs a path gets a cached copy. Both are verified
// against the upload's checksums. The job lists the uploads, and the ledger decides how long the
// store keeps them.
package uploads

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// A local copy is shared by all attempts of its job. An attempt pins the copies that it uses until it closes its
// JobFiles. When space runs out, unpinned copies are evicted, except for program files, which may still be running.
// EndJob removes all copies of a job, unless RetainJobFiles has postponed that.

// Cache is a worker's cache of uploaded files. It is safe for concurrent use.
type Cache struct {
	// OnFull, if set, is called when a copy doesn't fit, so that the callers of RetainJobFiles can release their files.
	OnFull func()

	store    store.Store
	folder   string // holds the copies, in one subfolder per job
	maxBytes int64  // the limit for all copies, in bytes

	mu              sync.Mutex
	jobsByNumber    map[uint64]*jobUploads
	copiesByPath    map[string]*localCopy // by local path
	retentionsByJob map[uint64]*jobRetention
	usedBytes       int64 // the size of all copies
}

// jobUploads holds the uploads of one job.
type jobUploads struct {
	jobNumber          uint64
	folder             string
	files              []*pb.Upload
	inputs             []*pb.Upload
	filesByTable       map[string][]*pb.Upload
	hasWorkDirFiles    bool           // some file belongs in the working directory
	programIndexByName map[string]int // index into files by program file name; see jobdata.LatestProgramUploads
	indexByClientPath  map[string]int // index into files by client path, for inputs and tables

	workDirWriteDetector sandboxdir.WriteDetector // searches the programs' working directory
	moduleWriteDetector  sandboxdir.WriteDetector // searches the copies of Python modules
}

// NewCache returns a Cache that reads uploads from a store, and keeps at most maxBytes of copies in a folder.
func NewCache(from store.Store, folder string, maxBytes int64) *Cache {
	// Resolve symbolic links, because the SQL engine checks file access against resolved paths.
	if real, err := filepath.EvalSymlinks(folder); err == nil {
		folder = real
	}
	// Make the path absolute, because programs run in another working directory.
	if absolute, err := filepath.Abs(folder); err == nil {
		folder = absolute
	}

	return &Cache{
		store:           from,
		folder:          folder,
		maxBytes:        maxBytes,
		jobsByNumber:    map[uint64]*jobUploads{},
		copiesByPath:    map[string]*localCopy{},
		retentionsByJob: map[uint64]*jobRetention{},
	}
}

// OpenJobFiles returns a job's uploads for one attempt, or nil if the job has none. Reads stop when ctx ends.
// The caller must close the result.
func (cache *Cache) OpenJobFiles(ctx context.Context, jobCtx *workpb.JobContext) *JobFiles {
	if cache == nil || len(jobCtx.GetUploads()) == 0 {
		return nil
	}

	cache.mu.Lock()
	defer cache.mu.Unlock()
	if r := cache.retentionsByJob[jobCtx.GetJob()]; r != nil {
		r.hasJobEnded = false // a retry needs the files again
	}

	j := cache.jobsByNumber[jobCtx.GetJob()]
	// A different number of uploads means that the job was retried. This worker may have missed the end of the
	// earlier try, so replace the old entry.
	if j == nil || len(j.files) != len(jobCtx.GetUploads()) {
		j = newJobUploads(jobCtx, cache.folder)
		cache.jobsByNumber[j.jobNumber] = j
	}

	files := &JobFiles{jobUploads: j, stageInputs: j.inputs, cache: cache, ctx: ctx}
	if t := protocol.ScannedTable(jobCtx); t != nil {
		files.stageInputs = j.filesByTable[t.GetName()]
	}
	return files
}

func newJobUploads(jobCtx *workpb.JobContext, folder string) *jobUploads {
	j := &jobUploads{
		jobNumber:          jobCtx.GetJob(),
		folder:             filepath.Join(folder, "uploads-"+strconv.FormatUint(jobCtx.GetJob(), 10)),
		files:              jobCtx.GetUploads(),
		programIndexByName: jobdata.LatestProgramUploads(jobCtx.GetUploads()),
		indexByClientPath:  map[string]int{},
		filesByTable:       map[string][]*pb.Upload{},
	}

	for i, file := range j.files {
		j.hasWorkDirFiles = j.hasWorkDirFiles || jobspec.IsWorkDirUpload(file)
		if !file.GetProgram() {
			j.indexByClientPath[file.GetPath()] = i
		}
		if IsInput(file) {
			j.inputs = append(j.inputs, file)
		} else if file.GetTable() {
			j.filesByTable[file.GetTableName()] = append(j.filesByTable[file.GetTableName()], file)
		}
	}
	return j
}

// IsInput reports whether an upload belongs to the job's source.
func IsInput(u *pb.Upload) bool { return !u.GetProgram() && !u.GetTable() }

// EndJob removes the copies of a job's files. They must not be in use, except by the callers of RetainJobFiles.
func (cache *Cache) EndJob(number uint64) error {
	if cache == nil {
		return nil
	}
	cache.mu.Lock()
	folder := cache.forgetJob(number)
	cache.mu.Unlock()
	// Don't hold the mutex meanwhile, because a hostile program can prolong the removal.
	return sandboxdir.Discard(folder)
}

// jobRetention postpones the removal of a job's files.
type jobRetention struct {
	refCount    int
	hasJobEnded bool
}

// RetainJobFiles makes a running job's files outlast EndJob, until release is called.
func (cache *Cache) RetainJobFiles(number uint64) (release func() error) {
	cache.mu.Lock()
	defer cache.mu.Unlock()
	r := cmp.Or(cache.retentionsByJob[number], &jobRetention{})
	cache.retentionsByJob[number] = r
	r.refCount++
	return func() error { return sandboxdir.Discard(cache.releaseRetention(number)) }
}

// releaseRetention undoes one call of RetainJobFiles, and returns the folder to remove, if any.
func (cache *Cache) releaseRetention(number uint64) string {
	cache.mu.Lock()
	defer cache.mu.Unlock()
	r := cache.retentionsByJob[number]
	r.refCount--
	if r.refCount > 0 {
		return ""
	}

	delete(cache.retentionsByJob, number)
	if !r.hasJobEnded {
		return ""
	}
	return cache.forgetJob(number)
}

// forgetJob drops a job and its copies, and returns their folder, or "" if the job is unknown. If the job is retained,
// it only records that the job has ended, and returns "". The caller holds the mutex.
func (cache *Cache) forgetJob(number uint64) string {
	if r := cache.retentionsByJob[number]; r != nil {
		r.hasJobEnded = true
		return ""
	}
	j := cache.jobsByNumber[number]
	if j == nil {
		return ""
	}

	delete(cache.jobsByNumber, number)
	for _, c := range cache.copiesByPath {
		if c.job.jobNumber == number {
			cache.forgetCopy(c)
		}
	}
	return j.folder
}

// forgetCopy releases a copy's reserved space, but doesn't remove its file. The caller holds the mutex.
func (cache *Cache) forgetCopy(c *localCopy) {
	delete(cache.copiesByPath, c.path)
	cache.usedBytes -= c.size
}

// pinCopy protects a copy from eviction until unpinCopies is called. If the copy is new, it reserves space for it, and
// evicts unused copies if necessary.
func (cache *Cache) pinCopy(j *jobUploads, path string, size int64, isProgramFile bool) (*localCopy, error) {
	cache.mu.Lock()
	defer cache.mu.Unlock()
	if c := cache.copiesByPath[path]; c != nil {
		c.pinCount++
		return c, nil
	}

	// Evict unused copies, in no particular order, until the new one fits.
	for _, c := range cache.copiesByPath {
		if cache.usedBytes+size <= cache.maxBytes {
			break
		}
		if c.pinCount > 0 || c.isProgramFile {
			continue
		}
		if err := os.Remove(c.path); err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, err
		}
		cache.forgetCopy(c)
	}

	if size > cache.maxBytes { // the file can never fit, so waiting for space would not help
		return nil, processor.Ineligible("no room to copy an uploaded file of %d bytes, because the limit is %d: raise the workers' --temp-bytes", size, cache.maxBytes)
	}
	if cache.usedBytes+size > cache.maxBytes {
		return nil, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL,
			"no room to copy an uploaded file of %d bytes: %d of %d bytes are in use (--temp-bytes)", size, cache.usedBytes, cache.maxBytes)
	}

	c := &localCopy{job: j, path: path, size: size, isProgramFile: isProgramFile, pinCount: 1, downloadLock: make(chan struct{}, 1)}
	cache.copiesByPath[path] = c
	cache.usedBytes += size
	return c, nil
}

// unpinCopies allows the eviction of copies.
func (cache *Cache) unpinCopies(copies []*localCopy) {
	cache.mu.Lock()
	defer cache.mu.Unlock()
	for _, c := range copies {
		c.pinCount--
	}
}
