// Package shuffle keeps a worker's keyed outputs on its own disk and on a partner's, serves them to the workers that
// read them, and fetches the outputs of other workers. It decides when an output goes to the store instead. The
// coordinator decides which outputs may stay, who the partner is, who may read them, and what happens when one is lost.
package shuffle

import (
	"bytes"
	"context"
	"errors"
	"hash/crc32"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

const (
	// pauseFor is how long a worker stops holding outputs after it was unreachable or ran out of disk space.
	// During that time, it writes them to the store.
	pauseFor = 10 * time.Minute
	// uploads is how many outputs are moved to the store at once.
	uploads = 4
)

// Config configures a Server.
type Config struct {
	Network
	// Worker is the worker's name, and Incarnation identifies its process.
	Worker      string
	Incarnation uint64
	// Store is the cluster's store.
	Store store.Store
	// Folder holds the outputs, and MaxBytes limits their total size. The total also may not exceed the disk's
	// remaining free space, because the attempts that read the outputs need room to sort them.
	Folder   string
	MaxBytes int64
	// Free returns the free bytes of the folder's disk.
	Free func() int64
	// Wanted reports whether holding outputs saves network traffic. It does if this worker reaches the store
	// through the coordinator.
	Wanted func() bool
	// CheckReader asks the coordinator whether a worker may read an output.
	CheckReader remote.CheckReader
	// Changed is called when the result of Server.Holds may have changed.
	Changed func()
	Logger  *slog.Logger
}

// Server is a worker's side of the exchanges between workers. It is safe for concurrent use.
type Server struct {
	config    Config
	reserved  reservedPort
	repairing sync.Mutex // serializes the calls of Repair, to limit the concurrent uploads

	mu          sync.Mutex
	files       map[string]*file // by the object's name, including unfinished files
	bytes       int64            // the total size of the files
	port        *port            // nil while there is no file, and no job whose copies are accepted
	partnerJobs map[uint64]bool  // the jobs whose copies are accepted
	jobs        map[uint64]*job
	leaving     bool
	holdAgain   time.Time // no new outputs are held before this time; see pauseFor
}

// file is an output on the worker's disk.
type file struct {
	object   string
	lease    *workpb.LeaseProof // authorizes a later upload
	isCopy   bool               // another worker has produced the output
	path     string
	bytes    int64
	whole    bool
	checksum uint32
	// lifetime ends when the file is dropped.
	lifetime  context.Context
	cancel    context.CancelFunc
	uploading sync.Mutex
}

// job is the shuffle server's state for one job.
type job struct {
	migrated bool // Migrate was called, so the job's outputs go to the store
	peers    map[peerKey]*peer
	readers  map[string]time.Time // when the coordinator allowed each reader's lease
}

// New returns a shuffle server without outputs. It opens its port only when it takes part in a shuffle.
func New(config Config) *Server {
	s := &Server{config: config, files: map[string]*file{}, jobs: map[uint64]*job{}, partnerJobs: map[uint64]bool{}}
	var err error
	s.reserved, err = reservePort(config.Network)
	if err != nil {
		config.Logger.Warn(portWarning, "error", err)
	}
	return s
}

// Address returns the address at which other workers reach this one, or "" if it has no port.
func (s *Server) Address() string { return s.reserved.advertised }

// IsPaused reports whether the worker currently keeps no new outputs.
func (s *Server) IsPaused() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.leaving || time.Now().Before(s.holdAgain)
}

// job returns a job's state. The caller holds the mutex.
func (s *Server) job(number uint64) *job {
	if s.jobs[number] == nil {
		s.jobs[number] = &job{peers: map[peerKey]*peer{}, readers: map[string]time.Time{}}
	}
	return s.jobs[number]
}

// Holds reports whether any output is on the worker's disk.
func (s *Server) Holds() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.files) > 0
}

// mayKeep reports whether an output may stay on this worker's disk. The caller holds the mutex.
func (s *Server) mayKeep(object string) bool {
	return !s.leaving && !s.job(output.JobOf(object)).migrated
}

var errNotKept = errors.New("the worker can't keep this output on its disk")

// fileWriter writes a new file, within the limit for the total size of all files.
type fileWriter struct {
	server *Server
	file   *file
	disk   *os.File
}

// createFile adds an unfinished file, and opens the port for other workers if necessary. The caller must close the
// writer's disk file, and either keep or drop the output.
func (s *Server) createFile(f *file) (*fileWriter, error) {
	defer s.config.Changed()
	s.mu.Lock()
	defer s.mu.Unlock()
	isExpected := s.files[f.object] == nil && (!f.isCopy || s.partnerJobs[output.JobOf(f.object)])
	if !isExpected || time.Now().Before(s.holdAgain) || !s.mayKeep(f.object) {
		return nil, errNotKept
	}
	s.ensurePort()
	if s.port == nil {
		return nil, errNotKept
	}
	disk, err := os.CreateTemp(s.config.Folder, "held-")
	if err != nil {
		s.closeIdlePort()
		return nil, err
	}

	f.path = disk.Name()
	f.lifetime, f.cancel = context.WithCancel(context.Background())
	s.files[f.object] = f
	return &fileWriter{s, f, disk}, nil
}

func (w *fileWriter) append(data []byte) error {
	if err := w.server.reserve(w.file, len(data)); err != nil {
		return err
	}
	w.file.checksum = crc32.Update(w.file.checksum, crc32.IEEETable, data)
	_, err := w.disk.Write(data)
	return err
}

// fill copies content to the file, and reports its growing size. If it runs out of disk space, it also returns a
// reader for the unwritten content.
func (w *fileWriter) fill(content io.Reader, onGrowth func(size int64)) (written int64, unwritten io.Reader, _ error) {
	buffer := make([]byte, output.FlushBytes)
	for {
		n, err := content.Read(buffer)
		if err != nil && err != io.EOF {
			return written, nil, err
		}
		if appendErr := w.append(buffer[:n]); appendErr != nil {
			return written, io.MultiReader(bytes.NewReader(buffer[:n]), content), nil
		}
		written += int64(n)
		onGrowth(written)
		if err == io.EOF {
			return written, nil, nil
		}
	}
}

// reserve adds n bytes to a file's size, unless the file was dropped or all files together would exceed the limit.
func (s *Server) reserve(f *file, n int) error {
	limit := min(s.config.MaxBytes, s.config.Free())
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.files[f.object] != f || s.bytes+int64(n) > limit {
		return errNotKept
	}
	f.bytes += int64(n)
	s.bytes += int64(n)
	return nil
}

// keep makes a finished file available to readers, unless it was dropped or a migration began while it was written.
func (s *Server) keep(f *file) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.files[f.object] != f || !s.mayKeep(f.object) {
		return errNotKept
	}
	f.whole = true
	return nil
}

// wholeFile returns an object's finished file, or nil.
func (s *Server) wholeFile(object string) *file {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.files[object]; f != nil && f.whole {
		return f
	}
	return nil
}

// open reads a range of an output on the disk, like store.Store's Read.
func (s *Server) open(_ context.Context, object string, offset, length int64) (io.ReadCloser, error) {
	f := s.wholeFile(object)
	if f == nil {
		return nil, store.ErrMissing
	}
	disk, err := os.Open(f.path)
	if err != nil {
		return nil, errors.Join(store.ErrMissing, err)
	}
	if length < 0 {
		length = f.bytes
	}
	return struct {
		io.Reader
		io.Closer
	}{io.NewSectionReader(disk, offset, length), disk}, nil
}

// Drop deletes outputs from the disk, and ignores objects that this worker doesn't hold.
func (s *Server) Drop(objects ...string) {
	var paths []string
	s.mu.Lock()
	for _, object := range objects {
		if f := s.files[object]; f != nil {
			delete(s.files, object)
			f.cancel()
			paths = append(paths, f.path)
			s.bytes -= f.bytes
		}
	}
	s.closeIdlePort()
	s.mu.Unlock()
	for _, path := range paths {
		_ = os.Remove(path) // if this fails, the file is removed with the worker's folder
	}
	if len(paths) > 0 {
		s.config.Changed()
	}
}

// wholeFiles returns the finished files of a job, or of all jobs if the number is 0. The caller holds the mutex.
func (s *Server) wholeFiles(job uint64) (list []*file) {
	for object, f := range s.files {
		if f.whole && (job == 0 || output.JobOf(object) == job) {
			list = append(list, f)
		}
	}
	return list
}

// Migrate moves a job's outputs to the store, because another worker can't reach this worker. The job's later
// outputs go to the store too. New outputs of other jobs also go there for a while (see pauseFor).
func (s *Server) Migrate(ctx context.Context, job uint64) {
	s.mu.Lock()
	s.job(job).migrated = true
	files := s.wholeFiles(job)
	// Pause only if this process has a part in the job. Otherwise the files were lost with the worker's previous
	// process, and this one may well be reachable.
	if len(files) > 0 || s.partnerJobs[job] {
		s.holdAgain = time.Now().Add(pauseFor)
	}
	s.mu.Unlock()
	s.move(ctx, files)
}

// MakeRoom moves all outputs to the store, because the disk is full. For a while, new outputs go there too. It
// returns true if there were outputs and all of them were moved.
func (s *Server) MakeRoom(ctx context.Context) bool {
	s.mu.Lock()
	files := s.wholeFiles(0)
	if len(files) > 0 {
		s.holdAgain = time.Now().Add(pauseFor)
	}
	s.mu.Unlock()
	return s.move(ctx, files) && len(files) > 0
}

// Leave moves all outputs to the store, and makes all later outputs go there too.
func (s *Server) Leave(ctx context.Context) {
	s.mu.Lock()
	s.leaving = true
	files := s.wholeFiles(0)
	var incoming []string // these can no longer be kept, and a frozen producer would never end them
	for object, f := range s.files {
		if f.isCopy && !f.whole {
			incoming = append(incoming, object)
		}
	}
	s.mu.Unlock()

	s.Drop(incoming...)
	s.move(ctx, files)
}

// move uploads files to the store and deletes the local copies. It reports whether it has moved all of them. Each
// file is still served until its upload is complete. If the link to the coordinator is given up, move abandons the
// remaining files, because each would take another minute to fail while their job waits.
func (s *Server) move(ctx context.Context, files []*file) bool {
	ctx, abandon := context.WithCancel(ctx)
	defer abandon()
	var group errgroup.Group
	group.SetLimit(uploads)
	for _, f := range files {
		group.Go(func() error {
			err := s.upload(ctx, f)
			// The coordinator refuses a copy whose output it has not accepted yet. That copy must stay, unless this
			// worker is leaving, in which case the coordinator asks the producer for a repair.
			if f.isCopy && errors.Is(err, fs.ErrPermission) {
				if s.isLeaving() {
					s.Drop(f.object)
				}
				return err
			}
			if err == nil {
				s.Drop(f.object)
			} else if ctx.Err() == nil {
				s.config.Logger.Warn("an output can't be moved to the store", "object", f.object, "error", err)
			}
			if errors.Is(err, remote.ErrTransferAbandoned) {
				abandon()
			}
			return err
		})
	}
	return group.Wait() == nil
}

func (s *Server) isLeaving() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.leaving
}

// upload copies a file to the store, unless it is there already. It also succeeds if there is nothing to upload,
// because the file has been dropped or is damaged.
func (s *Server) upload(ctx context.Context, f *file) error {
	f.uploading.Lock()
	defer f.uploading.Unlock()
	ctx, cancel := context.WithCancel(remote.WithLease(ctx, f.lease))
	defer cancel()
	defer context.AfterFunc(f.lifetime, cancel)()

	_, err := store.ReadAll(ctx, s.config.Store, f.object, 0, 1)
	if errors.Is(err, store.ErrMissing) {
		err = s.uploadIfIntact(ctx, f)
	}
	if errors.Is(err, store.ErrExists) || f.lifetime.Err() != nil {
		return nil
	}
	return err
}

// uploadIfIntact drops a damaged file instead of uploading it, because it would take the place of the other copy.
func (s *Server) uploadIfIntact(ctx context.Context, f *file) error {
	disk, err := os.Open(f.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer disk.Close()

	sum := crc32.NewIEEE()
	if _, err := io.CopyN(sum, disk, f.bytes); err != nil || sum.Sum32() != f.checksum {
		s.config.Logger.Warn("an output on this worker is damaged: check the disk of --temp-dir", "object", f.object)
		s.Drop(f.object)
		return nil
	}
	return s.config.Store.Create(ctx, f.object, io.NewSectionReader(disk, 0, f.bytes))
}

// EndJob deletes the outputs that this worker has produced for a job, and closes the job's connections. No attempt of
// the job may be running. For the copies, see StopAcceptingCopies.
func (s *Server) EndJob(number uint64) {
	s.mu.Lock()
	j := s.jobs[number]
	delete(s.jobs, number)
	var objects []string
	for _, f := range s.wholeFiles(number) {
		if !f.isCopy {
			objects = append(objects, f.object)
		}
	}
	s.mu.Unlock()
	if j == nil {
		return
	}
	s.Drop(objects...)
	for _, p := range j.peers {
		p.close()
	}
}

// Close ends all jobs.
func (s *Server) Close() {
	s.mu.Lock()
	jobs := slices.Collect(maps.Keys(s.jobs))
	objects := slices.Collect(maps.Keys(s.files))
	clear(s.partnerJobs)
	s.mu.Unlock()
	s.Drop(objects...)
	s.reserved.socket.Close()
	for _, number := range jobs {
		s.EndJob(number)
	}
}
