// Package shuffle keeps a worker's keyed outputs on its own disk and on a partner's, serves them to the workers that
// read them, and fetches the outputs of other workers. It decides when an output goes to the store instead. The
// coordinator decides which outputs may stay, who the partner is, who may read them, and what happens when one is lost.
package shuffle

import (
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// An output is the object that one attempt writes for a later stage to read. Keeping it on the workers' disks saves
// sending it to the store and back. It then passes through these steps:
//
//  1. The producer, which is the worker that runs the attempt, writes the output to its own disk (AttemptStore.Create)
//     while sending a copy to its partner (partnerCopySender). Unless both copies succeed, the output goes to the
//     store.
//  2. A reader fetches the output from the producer, the partner or the store, whichever works (failoverReader).
//  3. If one copy is lost, the other is uploaded to the store as a repair (UploadSurvivingCopies). A worker that is
//     unreachable, out of disk space or draining migrates its outputs to the store (see migration.go).
//  4. DropOutputs or EndJob deletes the files when they are no longer needed.
//
// An output has the same object name on the workers as in the store, so it can move without its readers being told.

const (
	// localOutputCooldown is how long a worker stops keeping outputs after it was unreachable or ran out of disk space.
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
	// FreeDiskBytes returns the free bytes of the disk that contains OutputDir.
	FreeDiskBytes func() int64
	// PrefersLocalOutputs reports whether keeping outputs on workers saves network traffic. It does if this worker
	// reaches the store through the coordinator.
	PrefersLocalOutputs func() bool
	// AuthorizeReader asks the coordinator whether a worker may read an output.
	AuthorizeReader remote.AuthorizePeerReadFunc
	// OnLocalOutputsChanged is called when the result of Server.HasLocalOutputs may have changed.
	OnLocalOutputsChanged func()
	Logger                *slog.Logger
}

// Server is a worker's side of the exchanges between workers. It is safe for concurrent use.
type Server struct {
	config          Config
	portReservation reservedPort
	repairMu        sync.Mutex // serializes the calls of UploadSurvivingCopies, to limit the concurrent uploads

	mu                    sync.Mutex
	filesByObject         map[string]*outputFile // by the object's name, including unfinished files
	totalFileBytes        int64                  // the total size of the files
	port                  *peerPort              // nil while there is no file, and no job whose copies are accepted
	jobsServedAsPartner   map[uint64]bool        // the jobs whose copies are accepted
	jobsByID              map[uint64]*jobState
	draining              bool
	refuseNewOutputsUntil time.Time // no new outputs are kept before this time; see localOutputCooldown
}

// jobState is the shuffle server's state for one job.
type jobState struct {
	outputsMovedToStore bool // MigrateJobOutputsToStore was called, so the job's outputs go to the store
	peers               map[peerKey]*peerConn
	readerAuthorizedAt  map[string]time.Time // when the coordinator allowed each reader's lease
}

// New returns a shuffle server without outputs. It opens its port only when it takes part in a shuffle.
func New(config Config) *Server {
	s := &Server{
		config:              config,
		filesByObject:       map[string]*outputFile{},
		jobsByID:            map[uint64]*jobState{},
		jobsServedAsPartner: map[uint64]bool{},
	}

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
	return s.draining || time.Now().Before(s.refuseNewOutputsUntil)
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

// EndJob deletes the outputs that this worker has produced for a job, and closes the job's connections. No attempt of
// the job may be running. For the copies, see StopAcceptingPartnerCopies.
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
	clear(s.jobsServedAsPartner)
	s.mu.Unlock()

	s.DropOutputs(objects...)
	s.portReservation.placeholderSocket.Close()
	for _, jobID := range jobs {
		s.EndJob(jobID)
	}
}
