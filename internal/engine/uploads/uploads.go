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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// Uploads is a worker's cache of uploaded files. It is safe for concurrent use.
type Uploads struct {
	// OnFull, if set, is called when a copy doesn't fit, so that the callers of Retain can release their files.
	OnFull func()

	store  store.Store
	folder string // holds the copies, in one subfolder per job
	most   int64  // the limit for all copies, in bytes

	mu       sync.Mutex
	jobs     map[uint64]*job
	copies   map[string]*copied    // by local path
	retained map[uint64]*retention // by job
	bytes    int64                 // the size of all copies
}

// job holds the uploads of one job.
type job struct {
	number      uint64
	folder      string
	files       []*pb.Upload
	inputs      []*pb.Upload
	tables      map[string][]*pb.Upload // by name
	hasPrograms bool                    // some file belongs in the working directory
	programs    map[string]int          // index into files by program file name; see output.LatestPrograms
	at          map[string]int          // index into files by client path, for inputs and tables

	writes       sandboxdir.WriteDetector // searches the programs' working directory
	moduleWrites sandboxdir.WriteDetector // searches the copies of Python modules
}

// New returns an Uploads that reads from a store and caches copies in a folder. The argument `most` limits the
// copies' total size in bytes.
func New(from store.Store, folder string, most int64) *Uploads {
	// Resolve symbolic links, because the SQL engine checks file access against resolved paths.
	if real, err := filepath.EvalSymlinks(folder); err == nil {
		folder = real
	}
	// Make the path absolute, because programs run in another working directory.
	if whole, err := filepath.Abs(folder); err == nil {
		folder = whole
	}
	return &Uploads{
		store: from, folder: folder, most: most, jobs: map[uint64]*job{}, copies: map[string]*copied{},
		retained: map[uint64]*retention{},
	}
}

// Of returns a job's uploads for one attempt, or nil if the job has none. Reads stop when ctx ends.
// The caller must close the result.
func (u *Uploads) Of(ctx context.Context, of *workpb.JobContext) *Files {
	if u == nil || len(of.GetUploads()) == 0 {
		return nil
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if r := u.retained[of.GetJob()]; r != nil {
		r.jobEnded = false // a retry needs the files again
	}
	j := u.jobs[of.GetJob()]
	// A different number of uploads means that the job was retried. This worker may have missed the end of the
	// earlier try, so replace the old entry.
	if j == nil || len(j.files) != len(of.GetUploads()) {
		j = newJob(of, u.folder)
		u.jobs[j.number] = j
	}
	files := &Files{job: j, source: j.inputs, uploads: u, ctx: ctx}
	if t := protocol.ScannedTable(of); t != nil {
		files.source = j.tables[t.GetName()]
	}
	return files
}

func newJob(of *workpb.JobContext, folder string) *job {
	j := &job{
		number: of.GetJob(), folder: filepath.Join(folder, "uploads-"+strconv.FormatUint(of.GetJob(), 10)),
		files: of.GetUploads(), programs: output.LatestPrograms(of.GetUploads()), at: map[string]int{}, tables: map[string][]*pb.Upload{},
	}
	for i, file := range j.files {
		j.hasPrograms = j.hasPrograms || jobspec.IsWorkDirUpload(file)
		if !file.GetProgram() {
			j.at[file.GetPath()] = i
		}
		if IsInput(file) {
			j.inputs = append(j.inputs, file)
		} else if file.GetTable() {
			j.tables[file.GetTableName()] = append(j.tables[file.GetTableName()], file)
		}
	}
	return j
}

// IsInput reports whether an upload belongs to the job's source.
func IsInput(u *pb.Upload) bool { return !u.GetProgram() && !u.GetTable() }

// End removes the copies of a job's files. They must not be in use, except by the callers of Retain.
func (u *Uploads) End(number uint64) error {
	if u == nil {
		return nil
	}
	u.mu.Lock()
	folder := u.forget(number)
	u.mu.Unlock()
	// Don't hold the mutex meanwhile, because a hostile program can prolong the removal.
	return sandboxdir.Discard(folder)
}

// retention postpones the removal of a job's files.
type retention struct {
	holders  int
	jobEnded bool
}

// Retain makes a running job's files outlast End, until release is called.
func (u *Uploads) Retain(number uint64) (release func() error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	r := cmp.Or(u.retained[number], &retention{})
	u.retained[number] = r
	r.holders++
	return func() error { return sandboxdir.Discard(u.release(number)) }
}

// release undoes one call of Retain, and returns the folder to remove, if any.
func (u *Uploads) release(number uint64) string {
	u.mu.Lock()
	defer u.mu.Unlock()
	r := u.retained[number]
	r.holders--
	if r.holders > 0 {
		return ""
	}
	delete(u.retained, number)
	if !r.jobEnded {
		return ""
	}
	return u.forget(number)
}

// forget drops a job and its copies, and returns their folder, or "" if the job is unknown or retained. The caller
// holds the mutex.
func (u *Uploads) forget(number uint64) string {
	if r := u.retained[number]; r != nil {
		r.jobEnded = true
		return ""
	}
	j := u.jobs[number]
	if j == nil {
		return ""
	}
	delete(u.jobs, number)
	for _, c := range u.copies {
		if c.job.number == number {
			u.drop(c)
		}
	}
	return j.folder
}

// drop forgets a copy.
func (u *Uploads) drop(c *copied) {
	delete(u.copies, c.path)
	u.bytes -= c.size
}

// pin protects a copy from eviction until unpin is called. If the copy is new, pin reserves space for it, and
// evicts unused copies if necessary.
func (u *Uploads) pin(j *job, path string, size int64, program bool) (*copied, error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if c := u.copies[path]; c != nil {
		c.users++
		return c, nil
	}
	for _, c := range u.copies {
		if u.bytes+size <= u.most {
			break
		}
		if c.users > 0 || c.program {
			continue
		}
		if err := os.Remove(c.path); err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, err
		}
		u.drop(c)
	}
	if size > u.most { // the file can never fit, so waiting for space would not help
		return nil, processor.Ineligible("no room to copy an uploaded file of %d bytes, because the limit is %d: raise the workers' --temp-bytes", size, u.most)
	}
	if u.bytes+size > u.most {
		return nil, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL,
			"no room to copy an uploaded file of %d bytes: %d of %d bytes are in use (--temp-bytes)", size, u.bytes, u.most)
	}
	c := &copied{job: j, path: path, size: size, program: program, users: 1, turn: make(chan struct{}, 1)}
	u.copies[path] = c
	u.bytes += size
	return c, nil
}

// unpin allows the eviction of copies.
func (u *Uploads) unpin(held []*copied) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, c := range held {
		c.users--
	}
}
