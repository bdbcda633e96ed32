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
	// localOutputCooldown is how long a worker stops holding outputs after it was unreachable or ran out of disk space.
	// During that time, it writes them to the store.
	localOutputCooldown = 10 * time.Minute
	// maxConcurrentUploads is how many outputs are moved to the store at once.
	maxConcurrentUploads = 4
)

// Config configures a Server.
type Config struct {
	NetworkConfig
	// WorkerName is the worker's name, and Incarnation identifies its process.
	WorkerName  string
	Incarnation uint64
	// Store is the cluster's store.
	Store store.Store
	// OutputDir holds the outputs, and MaxDiskBytes limits their total size. The total also may not exceed the disk's
	// remaining free space, because the attempts that read the outputs need room to sort them.
	OutputDir    string
	MaxDiskBytes int64
	// FreeDiskBytes returns the free bytes of the folder's disk.
	FreeDiskBytes func() int64
	// PrefersLocalOutputs reports whether holding outputs saves network traffic. It does if this worker reaches the store
	// through the coordinator.
	PrefersLocalOutputs func() bool
	// AuthorizeReader asks the coordinator whether a worker may read an output.
	AuthorizeReader remote.CheckReader
	// OnLocalOutputsChanged is called when the result of Server.HasLocalOutputs may have changed.
	OnLocalOutputsChanged func()
	Logger                *slog.Logger
}

// Server is a worker's side of the exchanges between workers. It is safe for concurrent use.
type Server struct {
	config          Config
	portReservation reservedPort
	repairMu        sync.Mutex // serializes the calls of Repair, to limit the concurrent uploads

	mu                  sync.Mutex
	filesByObject       map[string]*outputFile // by the object's name, including unfinished files
	totalFileBytes      int64                  // the total size of the files
	port                *peerPort              // nil while there is no file, and no job whose copies are accepted
	jobsAcceptingCopies map[uint64]bool        // the jobs whose copies are accepted
	jobsByID            map[uint64]*jobState
	draining            bool
	cooldownEndsAt      time.Time // no new outputs are held before this time; see localOutputCooldown
}

// outputFile is an output on the worker's disk.
type outputFile struct {
	objectName    string
	uploadLease   *workpb.LeaseProof // authorizes a later upload
	isPartnerCopy bool               // another worker has produced the output
	path          string
	sizeBytes     int64
	isComplete    bool
	checksum      uint32
	// lifetime ends when the file is dropped.
	lifetime    context.Context
	endLifetime context.CancelFunc
	uploadMu    sync.Mutex
}

// jobState is the shuffle server's state for one job.
type jobState struct {
	isMigrated         bool // Migrate was called, so the job's outputs go to the store
	peers              map[peerKey]*peerConn
	readerAuthorizedAt map[string]time.Time // when the coordinator allowed each reader's lease
}

// New returns a shuffle server without outputs. It opens its port only when it takes part in a shuffle.
func New(config Config) *Server {
	s := &Server{config: config, filesByObject: map[string]*outputFile{}, jobsByID: map[uint64]*jobState{}, jobsAcceptingCopies: map[uint64]bool{}}
	var err error
	s.portReservation, err = reservePort(config.NetworkConfig)
	if err != nil {
		config.Logger.Warn(portUnavailableWarning, "error", err)
	}
	return s
}

// AdvertisedAddress returns the address at which other workers reach this one, or "" if it has no port.
func (s *Server) AdvertisedAddress() string { return s.portReservation.advertisedAddress }

// RefusesNewOutputs reports whether the worker currently keeps no new outputs.
func (s *Server) RefusesNewOutputs() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.draining || time.Now().Before(s.cooldownEndsAt)
}

// getOrCreateJob returns a job's state. The caller holds the mutex.
func (s *Server) getOrCreateJob(jobID uint64) *jobState {
	if s.jobsByID[jobID] == nil {
		s.jobsByID[jobID] = &jobState{peers: map[peerKey]*peerConn{}, readerAuthorizedAt: map[string]time.Time{}}
	}
	return s.jobsByID[jobID]
}

// HasLocalOutputs reports whether any output is on the worker's disk.
func (s *Server) HasLocalOutputs() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.filesByObject) > 0
}

// mayKeepLocally reports whether an output may stay on this worker's disk. The caller holds the mutex.
func (s *Server) mayKeepLocally(object string) bool {
	return !s.draining && !s.getOrCreateJob(output.JobOf(object)).isMigrated
}

var errCannotKeepLocally = errors.New("the worker can't keep this output on its disk")

// fileWriter writes a new file, within the limit for the total size of all files.
type fileWriter struct {
	server   *Server
	file     *outputFile
	diskFile *os.File
}

// createFile adds an unfinished file, and opens the port for other workers if necessary. The caller must close the
// writer's disk file, and either keep or drop the output.
func (s *Server) createFile(f *outputFile) (*fileWriter, error) {
	defer s.config.OnLocalOutputsChanged()
	s.mu.Lock()
	defer s.mu.Unlock()
	isExpected := s.filesByObject[f.objectName] == nil && (!f.isPartnerCopy || s.jobsAcceptingCopies[output.JobOf(f.objectName)])
	if !isExpected || time.Now().Before(s.cooldownEndsAt) || !s.mayKeepLocally(f.objectName) {
		return nil, errCannotKeepLocally
	}
	s.ensurePortOpen()
	if s.port == nil {
		return nil, errCannotKeepLocally
	}
	disk, err := os.CreateTemp(s.config.OutputDir, "held-")
	if err != nil {
		s.closePortIfIdle()
		return nil, err
	}

	f.path = disk.Name()
	f.lifetime, f.endLifetime = context.WithCancel(context.Background())
	s.filesByObject[f.objectName] = f
	return &fileWriter{s, f, disk}, nil
}

func (w *fileWriter) appendChunk(data []byte) error {
	if err := w.server.reserveDiskSpace(w.file, len(data)); err != nil {
		return err
	}
	w.file.checksum = crc32.Update(w.file.checksum, crc32.IEEETable, data)
	_, err := w.diskFile.Write(data)
	return err
}

// copyUntilDiskFull copies content to the file, and reports its growing size. If it runs out of disk space, it also returns a
// reader for the unwritten content.
func (w *fileWriter) copyUntilDiskFull(content io.Reader, onGrowth func(size int64)) (written int64, unwritten io.Reader, _ error) {
	buffer := make([]byte, output.FlushBytes)
	for {
		n, err := content.Read(buffer)
		if err != nil && err != io.EOF {
			return written, nil, err
		}
		if appendErr := w.appendChunk(buffer[:n]); appendErr != nil {
			return written, io.MultiReader(bytes.NewReader(buffer[:n]), content), nil
		}
		written += int64(n)
		onGrowth(written)
		if err == io.EOF {
			return written, nil, nil
		}
	}
}

// reserveDiskSpace adds n bytes to a file's size, unless the file was dropped or all files together would exceed the limit.
func (s *Server) reserveDiskSpace(f *outputFile, n int) error {
	limit := min(s.config.MaxDiskBytes, s.config.FreeDiskBytes())
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.filesByObject[f.objectName] != f || s.totalFileBytes+int64(n) > limit {
		return errCannotKeepLocally
	}
	f.sizeBytes += int64(n)
	s.totalFileBytes += int64(n)
	return nil
}

// commitFile makes a finished file available to readers, unless it was dropped or a migration began while it was written.
func (s *Server) commitFile(f *outputFile) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.filesByObject[f.objectName] != f || !s.mayKeepLocally(f.objectName) {
		return errCannotKeepLocally
	}
	f.isComplete = true
	return nil
}

// completeFile returns an object's finished file, or nil.
func (s *Server) completeFile(object string) *outputFile {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.filesByObject[object]; f != nil && f.isComplete {
		return f
	}
	return nil
}

// openLocalRange reads a range of an output on the disk, like store.Store's Read.
func (s *Server) openLocalRange(_ context.Context, object string, offset, length int64) (io.ReadCloser, error) {
	f := s.completeFile(object)
	if f == nil {
		return nil, store.ErrMissing
	}
	disk, err := os.Open(f.path)
	if err != nil {
		return nil, errors.Join(store.ErrMissing, err)
	}
	if length < 0 {
		length = f.sizeBytes
	}
	return struct {
		io.Reader
		io.Closer
	}{io.NewSectionReader(disk, offset, length), disk}, nil
}

// DropOutputs deletes outputs from the disk, and ignores objects that this worker doesn't hold.
func (s *Server) DropOutputs(objects ...string) {
	var paths []string
	s.mu.Lock()
	for _, object := range objects {
		if f := s.filesByObject[object]; f != nil {
			delete(s.filesByObject, object)
			f.endLifetime()
			paths = append(paths, f.path)
			s.totalFileBytes -= f.sizeBytes
		}
	}
	s.closePortIfIdle()
	s.mu.Unlock()
	for _, path := range paths {
		_ = os.Remove(path) // if this fails, the file is removed with the worker's folder
	}
	if len(paths) > 0 {
		s.config.OnLocalOutputsChanged()
	}
}

// listCompleteFiles returns the finished files of a job, or of all jobs if the number is 0. The caller holds the mutex.
func (s *Server) listCompleteFiles(jobID uint64) (list []*outputFile) {
	for object, f := range s.filesByObject {
		if f.isComplete && (jobID == 0 || output.JobOf(object) == jobID) {
			list = append(list, f)
		}
	}
	return list
}

// MigrateJob moves a job's outputs to the store, because another worker can't reach this worker. The job's later
// outputs go to the store too. New outputs of other jobs also go there for a while (see localOutputCooldown).
func (s *Server) MigrateJob(ctx context.Context, jobID uint64) {
	s.mu.Lock()
	s.getOrCreateJob(jobID).isMigrated = true
	files := s.listCompleteFiles(jobID)
	// Pause only if this process has a part in the job. Otherwise the files were lost with the worker's previous
	// process, and this one may well be reachable.
	if len(files) > 0 || s.jobsAcceptingCopies[jobID] {
		s.cooldownEndsAt = time.Now().Add(localOutputCooldown)
	}
	s.mu.Unlock()
	s.moveToStore(ctx, files)
}

// MigrateToFreeDisk moves all outputs to the store, because the disk is full. For a while, new outputs go there too. It
// returns true if there were outputs and all of them were moved.
func (s *Server) MigrateToFreeDisk(ctx context.Context) bool {
	s.mu.Lock()
	files := s.listCompleteFiles(0)
	if len(files) > 0 {
		s.cooldownEndsAt = time.Now().Add(localOutputCooldown)
	}
	s.mu.Unlock()
	return s.moveToStore(ctx, files) && len(files) > 0
}

// Drain moves all outputs to the store, and makes all later outputs go there too.
func (s *Server) Drain(ctx context.Context) {
	s.mu.Lock()
	s.draining = true
	files := s.listCompleteFiles(0)
	var incoming []string // these can no longer be kept, and a frozen producer would never end them
	for object, f := range s.filesByObject {
		if f.isPartnerCopy && !f.isComplete {
			incoming = append(incoming, object)
		}
	}
	s.mu.Unlock()

	s.DropOutputs(incoming...)
	s.moveToStore(ctx, files)
}

// moveToStore uploads files to the store and deletes the local copies. It reports whether it has moved all of them. Each
// file is still served until its upload is complete. If the link to the coordinator is given up, move abandons the
// remaining files, because each would take another minute to fail while their job waits.
func (s *Server) moveToStore(ctx context.Context, files []*outputFile) bool {
	ctx, abandon := context.WithCancel(ctx)
	defer abandon()
	var group errgroup.Group
	group.SetLimit(maxConcurrentUploads)
	for _, f := range files {
		group.Go(func() error {
			err := s.uploadIfMissing(ctx, f)
			// The coordinator refuses a copy whose output it has not accepted yet. That copy must stay, unless this
			// worker is leaving, in which case the coordinator asks the producer for a repair.
			if f.isPartnerCopy && errors.Is(err, fs.ErrPermission) {
				if s.isDraining() {
					s.DropOutputs(f.objectName)
				}
				return err
			}
			if err == nil {
				s.DropOutputs(f.objectName)
			} else if ctx.Err() == nil {
				s.config.Logger.Warn("an output can't be moved to the store", "object", f.objectName, "error", err)
			}
			if errors.Is(err, remote.ErrTransferAbandoned) {
				abandon()
			}
			return err
		})
	}
	return group.Wait() == nil
}

func (s *Server) isDraining() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.draining
}

// uploadIfMissing copies a file to the store, unless it is there already. It also succeeds if there is nothing to upload,
// because the file has been dropped or is damaged.
func (s *Server) uploadIfMissing(ctx context.Context, f *outputFile) error {
	f.uploadMu.Lock()
	defer f.uploadMu.Unlock()
	ctx, cancel := context.WithCancel(remote.WithLease(ctx, f.uploadLease))
	defer cancel()
	defer context.AfterFunc(f.lifetime, cancel)()

	_, err := store.ReadAll(ctx, s.config.Store, f.objectName, 0, 1)
	if errors.Is(err, store.ErrMissing) {
		err = s.uploadIfIntact(ctx, f)
	}
	if errors.Is(err, store.ErrExists) || f.lifetime.Err() != nil {
		return nil
	}
	return err
}

// uploadIfIntact drops a damaged file instead of uploading it, because it would take the place of the other copy.
func (s *Server) uploadIfIntact(ctx context.Context, f *outputFile) error {
	disk, err := os.Open(f.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer disk.Close()

	sum := crc32.NewIEEE()
	if _, err := io.CopyN(sum, disk, f.sizeBytes); err != nil || sum.Sum32() != f.checksum {
		s.config.Logger.Warn("an output on this worker is damaged: check the disk of --temp-dir", "object", f.objectName)
		s.DropOutputs(f.objectName)
		return nil
	}
	return s.config.Store.Create(ctx, f.objectName, io.NewSectionReader(disk, 0, f.sizeBytes))
}

// EndJob deletes the outputs that this worker has produced for a job, and closes the job's connections. No attempt of
// the job may be running. For the copies, see StopAcceptingCopies.
func (s *Server) EndJob(jobID uint64) {
	s.mu.Lock()
	j := s.jobsByID[jobID]
	delete(s.jobsByID, jobID)
	var objects []string
	for _, f := range s.listCompleteFiles(jobID) {
		if !f.isPartnerCopy {
			objects = append(objects, f.objectName)
		}
	}
	s.mu.Unlock()
	if j == nil {
		return
	}
	s.DropOutputs(objects...)
	for _, p := range j.peers {
		p.close()
	}
}

// Close ends all jobs.
func (s *Server) Close() {
	s.mu.Lock()
	jobs := slices.Collect(maps.Keys(s.jobsByID))
	objects := slices.Collect(maps.Keys(s.filesByObject))
	clear(s.jobsAcceptingCopies)
	s.mu.Unlock()
	s.DropOutputs(objects...)
	s.portReservation.placeholderSocket.Close()
	for _, number := range jobs {
		s.EndJob(number)
	}
}
