// Package uploads is a worker's way to the files that the clients of jobs have
// uploaded. They lie in the store: text is read there by ranges, and who opens files by
// their paths gets a copy, or the store's own file where the worker sees it. Which files
// a job has is said by the job, and how long they are kept by the ledger.
package uploads

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/output"
	"github.com/millrace/millrace/worker/processor"
)

// Uploads is what a worker has of them. It is safe for use by several goroutines.
type Uploads struct {
	store  store.Store
	folder string // where copies lie, each job's in a folder of its own
	most   int64  // bytes of them

	mu     sync.Mutex
	jobs   map[uint64]*job
	copies map[string]*copied // by their paths
	bytes  int64              // of copies
}

// job is the files of a job.
type job struct {
	number   uint64
	folder   string
	files    []*pb.Upload
	inputs   []*pb.Upload
	programs bool           // some files are for programs
	at       map[string]int // in files, by the paths of those that are inputs
}

// New returns what reads uploaded files from a store. At most so many bytes of them are
// copied to a folder.
func New(from store.Store, folder string, most int64) *Uploads {
	if real, err := filepath.EvalSymlinks(folder); err == nil { // SQL engines look at where links lead
		folder = real
	}
	if whole, err := filepath.Abs(folder); err == nil { // programs run elsewhere
		folder = whole
	}
	return &Uploads{store: from, folder: folder, most: most, jobs: map[uint64]*job{}, copies: map[string]*copied{}}
}

// Of returns the files of a job for one who works until ctx ends, and closes them then;
// nil when it has none.
func (u *Uploads) Of(ctx context.Context, of *pb.JobContext) *Files {
	if u == nil || len(of.GetUploads()) == 0 {
		return nil
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	j := u.jobs[of.GetJob()]
	if j == nil {
		j = newJob(of, u.folder)
		u.jobs[j.number] = j
	}
	return &Files{job: j, source: j.inputs, uploads: u, ctx: ctx, seen: u.seen(j.number)}
}

// seen is the folder of the store in which the files of a job lie, without links; empty
// where this machine does not see it.
func (u *Uploads) seen(number uint64) string {
	folder, ok := u.store.(interface{ Path(name string) string })
	if !ok {
		return ""
	}
	at := folder.Path(output.UploadPrefix(number))
	if at == "" {
		return ""
	}
	real, err := filepath.EvalSymlinks(at)
	if err != nil {
		return ""
	}
	return real
}

func newJob(of *pb.JobContext, folder string) *job {
	j := &job{
		number: of.GetJob(), folder: filepath.Join(folder, "uploads-"+strconv.FormatUint(of.GetJob(), 10)),
		files: of.GetUploads(), at: map[string]int{},
	}
	for i, file := range j.files {
		if !file.GetProgram() {
			j.at[file.GetPath()] = i
		}
		j.programs = j.programs || file.GetProgram()
		if IsInput(file) {
			j.inputs = append(j.inputs, file)
		}
	}
	return j
}

// IsInput reports whether an upload belongs to the job's source.
func IsInput(u *pb.Upload) bool { return !u.GetProgram() && !u.GetTable() }

// End removes the copies of a job's files. Nobody may have them open.
func (u *Uploads) End(number uint64) error {
	if u == nil {
		return nil
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	j := u.jobs[number]
	if j == nil {
		return nil
	}
	delete(u.jobs, number)
	for _, c := range u.copies {
		if c.job == j {
			u.drop(c)
		}
	}
	return os.RemoveAll(j.folder)
}

// drop forgets a copy.
func (u *Uploads) drop(c *copied) {
	delete(u.copies, c.path)
	u.bytes -= c.size
}

// hold finds a copy, or makes room for one. It stays until it is let go.
func (u *Uploads) hold(j *job, path string, size int64, program bool) (*copied, error) {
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
	if u.bytes+size > u.most {
		return nil, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_NO_ROOM,
			"no room to copy an uploaded file of %d bytes: %d of %d bytes are in use (--temp-bytes)", size, u.bytes, u.most)
	}
	c := &copied{job: j, path: path, size: size, program: program, users: 1, turn: make(chan struct{}, 1)}
	u.copies[path], u.bytes = c, u.bytes+size
	return c, nil
}

// letGo lets copies go that were held.
func (u *Uploads) letGo(held []*copied) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, c := range held {
		c.users--
	}
}
