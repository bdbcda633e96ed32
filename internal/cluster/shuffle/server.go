// Package shuffle keeps a worker's keyed outputs on its own disk, serves them to the workers that read them, and
// fetches the outputs of other workers. It decides when an output goes to the store instead. The coordinator
// decides which outputs may stay, who may read them, and what happens when one is lost.
package shuffle

import (
	"bytes"
	"context"
	"errors"
	"io"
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
	// Worker is the worker's name.
	Worker string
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
	config Config

	mu        sync.Mutex
	files     map[string]*file // by the object's name, including unfinished files
	bytes     int64            // the total size of the files
	port      *port            // nil while there is no file
	jobs      map[uint64]*job
	leaving   bool
	holdAgain time.Time // no new outputs are held before this time; see pauseFor
}

// file is an output on the worker's disk.
type file struct {
	object string
	lease  *workpb.LeaseProof // the lease of the attempt that wrote the file; it authorizes a later upload
	path   string
	bytes  int64
	whole  bool
	moving sync.Mutex
}

// job is the shuffle server's state for one job.
type job struct {
	migrated bool                 // Migrate was called, so the job's outputs go to the store
	peers    map[string]*peer     // by address
	readers  map[string]time.Time // when the coordinator allowed each reader's lease
}

// New returns a shuffle server without outputs. It opens its port only when it holds an output.
func New(config Config) *Server {
	return &Server{config: config, files: map[string]*file{}, jobs: map[uint64]*job{}}
}

// job returns a job's state. The caller holds the mutex.
func (s *Server) job(number uint64) *job {
	if s.jobs[number] == nil {
		s.jobs[number] = &job{peers: map[string]*peer{}, readers: map[string]time.Time{}}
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

// create writes an output to the disk, and returns the address at which it is served. If the output can't stay on
// the disk, it goes to the store, and the address is empty.
func (s *Server) create(ctx context.Context, object string, content io.Reader) (address string, err error) {
	f, disk, address := s.add(object, remote.LeaseOf(ctx))
	if f == nil {
		return "", s.config.Store.Create(ctx, object, content)
	}
	s.config.Changed()
	defer disk.Close()
	written, unwritten, err := s.fill(f, disk, content)
	if err == nil && unwritten == nil && s.keep(f) {
		return address, nil
	}
	defer s.Drop(object)
	if err != nil {
		return "", err
	}
	parts := []io.Reader{io.NewSectionReader(disk, 0, written)}
	if unwritten != nil {
		parts = append(parts, unwritten)
	}
	return "", s.config.Store.Create(ctx, object, io.MultiReader(parts...))
}

// add creates the local file for an output, and opens the port for other workers if necessary. It returns nil if
// the output must go to the store.
func (s *Server) add(object string, lease *workpb.LeaseProof) (_ *file, disk *os.File, address string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.config.Listen == "" || time.Now().Before(s.holdAgain) || !s.mayKeep(object) {
		return nil, nil, ""
	}
	disk, err := os.CreateTemp(s.config.Folder, "held-")
	// Fall back to the store. If the attempt needs this folder for anything else, it will report the error itself.
	if err != nil {
		return nil, nil, ""
	}
	if s.port == nil {
		s.port, err = s.openPort()
		if err != nil {
			s.config.Logger.Warn("exchanges go through the coordinator, because the port for other workers can't be opened: check --exchange-port",
				"error", errors.Join(err, disk.Close(), os.Remove(disk.Name())))
			s.holdAgain = time.Now().Add(pauseFor)
			return nil, nil, ""
		}
	}
	s.files[object] = &file{object: object, lease: lease, path: disk.Name()}
	return s.files[object], disk, s.port.address
}

// fill copies content to a file. If it runs out of disk space, it also returns a reader for the unwritten content.
func (s *Server) fill(f *file, disk io.Writer, content io.Reader) (written int64, unwritten io.Reader, _ error) {
	buffer := make([]byte, output.FlushBytes)
	for {
		n, err := content.Read(buffer)
		if err != nil && err != io.EOF {
			return written, nil, err
		}
		fits := s.reserve(f, n)
		if fits {
			_, full := disk.Write(buffer[:n])
			fits = full == nil
		}
		if !fits {
			return written, io.MultiReader(bytes.NewReader(buffer[:n]), content), nil
		}
		written += int64(n)
		if err == io.EOF {
			return written, nil, nil
		}
	}
}

// reserve adds n bytes to a file's size, and reports whether the total size of all files is still within the
// limit.
func (s *Server) reserve(f *file, n int) bool {
	most := min(s.config.MaxBytes, s.config.Free())
	s.mu.Lock()
	defer s.mu.Unlock()
	f.bytes += int64(n)
	s.bytes += int64(n)
	return s.bytes <= most
}

// keep makes a finished file available to readers, unless a migration began while it was written.
func (s *Server) keep(f *file) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	f.whole = s.mayKeep(f.object)
	return f.whole
}

// open reads a range of an output on the disk, like store.Store's Read.
func (s *Server) open(_ context.Context, object string, offset, length int64) (io.ReadCloser, error) {
	s.mu.Lock()
	f := s.files[object]
	whole := f != nil && f.whole
	s.mu.Unlock()
	if !whole {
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

// Drop deletes outputs from the disk, and ignores objects that this worker doesn't hold. It closes the port when
// no output is left.
func (s *Server) Drop(objects ...string) {
	var paths []string
	s.mu.Lock()
	for _, object := range objects {
		if f := s.files[object]; f != nil {
			delete(s.files, object)
			paths = append(paths, f.path)
			s.bytes -= f.bytes
		}
	}
	if len(s.files) == 0 && s.port != nil {
		s.port.close()
		s.port = nil
	}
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
	// Pause only if this worker has the files. Otherwise they were lost with the worker's previous process, and
	// this process may well be reachable.
	if len(files) > 0 {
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
	s.mu.Unlock()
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
			f.moving.Lock()
			defer f.moving.Unlock()
			err := s.upload(ctx, f)
			if err == nil {
				s.Drop(f.object)
			} else if ctx.Err() == nil {
				s.config.Logger.Warn("an output can't be moved to the store, so its job may start again", "object", f.object, "error", err)
			}
			if errors.Is(err, remote.ErrTransferAbandoned) {
				abandon()
			}
			return err
		})
	}
	return group.Wait() == nil
}

func (s *Server) upload(ctx context.Context, f *file) error {
	content, err := s.open(ctx, f.object, 0, -1)
	// There is nothing to upload. Either the file was dropped in the meantime, or it is lost and its reader will
	// report that.
	if err != nil {
		return nil
	}
	defer content.Close()
	return s.config.Store.Create(remote.WithLease(ctx, f.lease), f.object, content)
}

// EndJob deletes a job's outputs, and closes its connections. No attempt of the job may be running.
func (s *Server) EndJob(number uint64) {
	s.mu.Lock()
	j := s.jobs[number]
	delete(s.jobs, number)
	var objects []string
	for _, f := range s.wholeFiles(number) {
		objects = append(objects, f.object)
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
	s.mu.Unlock()
	for _, number := range jobs {
		s.EndJob(number)
	}
}
