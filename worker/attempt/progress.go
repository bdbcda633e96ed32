package attempt

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ProgressTracker collects the progress of a running attempt. The attempt's steps update it through the callbacks in
// processor.Attempt, while another goroutine calls Snapshot to report to the coordinator. When the attempt ends, the
// same counts go into its outcome. The zero value is ready to use.
type ProgressTracker struct {
	// RequestImmediateReport is called when a stream wants more slots than before, or when a batch gives up the rest of
	// its range. It may be nil.
	RequestImmediateReport func()
	// Shutdown tells the steps whether the worker is shutting down.
	Shutdown processor.ShutdownSignals
	// IsRecalled tells the steps that the coordinator wants the lease back.
	IsRecalled atomic.Bool

	recordsRead, bytesRead            atomic.Int64
	sinkRecords, sinkBytes, sinkFiles atomic.Int64 // results that a stream delivered to its sink
	rateLimitWaitNanos                atomic.Int64 // nanoseconds that calls have waited because of the job's rate limit
	returnedFromPosition              atomic.Int64
	sawFullDisk                       atomic.Bool // a program has failed while the worker's disk was full

	networkWaitMeter netwait.Meter
	callTracker      atomic.Pointer[processor.CallTracker] // nil unless the stage makes calls
	estimator        atomic.Pointer[progressEstimator]     // estimates the batch's progress; may be nil

	mu               sync.Mutex
	inputName        string // the name of the batch's input, for display
	statusText       string
	lastStreamStatus *pb.StreamStatus
	streamBatches    *workpb.StreamBatches
	customCounters   map[string]int64
	notes            []*pb.Note
	admittedLoss     *pb.Note // a note that forbids success; nil if there was none

	// These fields enforce the limit on bad records; see progress_bad_records.go.
	badRecordSamples          []*pb.BadRecord
	badRecordCount            int64
	firstFailedCall           *pb.PythonCall // the failed call of the first bad record; nil if it had none
	firstFailureTrace         string         // the stack trace of that call
	badRecordsExemptFromLimit int64          // the bad records that are failed invocations and don't count against the limit
	lateRecordSamples         []*pb.BadRecord
	lateRecordCount           int64 // a stream's late dead letters, which are not part of badRecordCount
	// jobAllowsBadRecords means that the job has --max-bad. Other batches may have used up that allowance already.
	jobAllowsBadRecords bool

	streamStatusAt time.Time // when lastStreamStatus was set
	programsByPID  map[int]*pb.RunningProgram
}

// Snapshot returns the attempt's progress.
func (p *ProgressTracker) Snapshot(fence *workpb.Fence) *workpb.Progress {
	p.mu.Lock()
	defer p.mu.Unlock()

	slowRecord := protocol.Truncate(p.callTracker.Load().Report().SlowRecord, protocol.MaxProgressTextBytes)
	records := p.recordsRead.Load()
	bytes := p.bytesRead.Load()
	var programs []*pb.RunningProgram
	for _, pid := range slices.Sorted(maps.Keys(p.programsByPID)) {
		programs = append(programs, p.programsByPID[pid])
	}

	return &workpb.Progress{
		Fence:        fence,
		Records:      records,
		Bytes:        bytes,
		FractionDone: p.estimator.Load().updateFractionDone(records, bytes),
		Status:       p.statusText,
		SlowRecord:   slowRecord,
		Stream:       p.currentStreamStatus(),
		InputName:    p.inputName,
		CurrentCall:  p.callTracker.Load().RunningItem(),
		Programs:     protocol.TruncateRunningPrograms(programs),
		ReturnedFrom: p.ReturnedFromPosition(),
		NetworkWait:  p.networkWaitProto(),

		StreamBatches: p.streamBatches,
	}
}

// ReturnedFromPosition returns the position from which the attempt has given up the rest of its range. It returns 0 if
// the attempt keeps its whole range.
func (p *ProgressTracker) ReturnedFromPosition() int64 { return p.returnedFromPosition.Load() }

// RecordEarlyStop is called with an attempt's outcome. If the attempt has stopped early, it marks the rest of its range
// as given up. This matters after a failover: the old leader may have granted these positions to other leases, and
// the new leader would otherwise drop those leases.
func (p *ProgressTracker) RecordEarlyStop(o *workpb.Outcome) {
	if stop := o.GetEarlyStop(); stop != nil {
		p.returnedFromPosition.Store(max(stop.GetPosition(), stop.GetFailedTo()))
	}
}

func (p *ProgressTracker) addInputRead(records, bytes int64) {
	p.recordsRead.Add(records)
	p.bytesRead.Add(bytes)
}

func (p *ProgressTracker) addSinkDeliveries(c *pb.Counters) {
	p.sinkRecords.Add(c.GetRecordsOut())
	p.sinkBytes.Add(c.GetBytesOut())
	p.sinkFiles.Add(c.GetFilesOut())
}

func (p *ProgressTracker) setStatus(text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.statusText = protocol.Truncate(text, protocol.MaxProgressTextBytes)
}

// setRunningProgram records what a process is running. A nil program removes the entry.
func (p *ProgressTracker) setRunningProgram(pid int, program *pb.RunningProgram) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if program == nil {
		delete(p.programsByPID, pid)
		return
	}

	if p.programsByPID == nil {
		p.programsByPID = map[int]*pb.RunningProgram{}
	}
	program.Input = cmp.Or(program.Input, p.inputName)
	p.programsByPID[pid] = program
}

func (p *ProgressTracker) setInputName(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.inputName = name
}

func (p *ProgressTracker) setStreamStatus(status *pb.StreamStatus, batches *workpb.StreamBatches) {
	p.mu.Lock()
	wantsMoreSlots := status.GetWantedSlots() > max(p.lastStreamStatus.GetWantedSlots(), 1)
	p.lastStreamStatus = status
	p.streamBatches = batches
	p.streamStatusAt = time.Now()
	p.mu.Unlock()

	if wantsMoreSlots && p.RequestImmediateReport != nil {
		p.RequestImmediateReport()
	}
}

// driverStallThreshold is how long a stream's driver may go without updating its status. After that, the driver counts
// as blocked, for example by a sink that hangs.
const driverStallThreshold = 5 * time.Second

// currentStreamStatus returns the driver's last status, or nil. If the driver is blocked, the time for which it has
// been blocked is added to the lag. The caller must hold p.mu.
func (p *ProgressTracker) currentStreamStatus() *pb.StreamStatus {
	age := time.Since(p.streamStatusAt)
	if p.lastStreamStatus == nil || age < driverStallThreshold {
		return p.lastStreamStatus
	}
	status := proto.CloneOf(p.lastStreamStatus)
	status.Lag = durationpb.New(status.GetLag().AsDuration() + age)
	return status
}

func (p *ProgressTracker) addNote(n *pb.Note) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.notes = note.MergeAttemptNotes(p.notes, n)
	if note.ForbidsSuccess(n) {
		p.admittedLoss = n
	}
}

// checkNoLossAdmitted fails an attempt that has emitted a note which forbids success.
func (p *ProgressTracker) checkNoLossAdmitted() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.admittedLoss != nil {
		return processor.FatalWithNote(p.admittedLoss)
	}
	return nil
}

// addToCustomCounter adds delta to a custom counter. If there are too many counters already, a new name is ignored.
func (p *ProgressTracker) addToCustomCounter(name string, delta int64) {
	name = protocol.Truncate(name, protocol.MaxCounterNameBytes)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.customCounters == nil {
		p.customCounters = map[string]int64{}
	}
	protocol.AddCounter(p.customCounters, name, delta)
}

// fillCounters adds the counts of the input and the job's custom counters to c, which may be nil.
func (p *ProgressTracker) fillCounters(c *pb.Counters) *pb.Counters {
	if c == nil {
		c = &pb.Counters{}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	c.RecordsIn = p.recordsRead.Load()
	c.BytesIn = p.bytesRead.Load()
	c.RecordsSkipped = p.badRecordCount + p.lateRecordCount
	c.Custom = maps.Clone(p.customCounters)
	c.Notes = slices.Clone(p.notes)
	return c
}
