package attempt

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Live is the progress of a running attempt. Its zero value is ready.
type Live struct {
	// WantsSlots is called when a stream wants more slots than before, or when a batch gives up the rest of its
	// range. It may be nil.
	WantsSlots func()
	// Shutdown tells the steps whether the worker is shutting down.
	Shutdown processor.Shutdown

	records, bytes                    atomic.Int64
	sinkRecords, sinkBytes, sinkFiles atomic.Int64 // results that a stream delivered to its sink
	rateWait                          atomic.Int64 // nanoseconds that calls have waited because of the job's rate limit
	returnedFrom                      atomic.Int64
	diskFull                          atomic.Bool // a program has failed while the worker's disk was full

	link  linkwait.Meter
	calls atomic.Pointer[processor.Calls] // nil unless the stage makes calls
	gauge atomic.Pointer[gauge]           // estimates the batch's progress; may be nil

	mu     sync.Mutex
	input  string // the name of the batch's input, for display
	status string
	stream *pb.StreamStatus
	custom map[string]int64
	notes  []*pb.Note
	bad    []*pb.BadRecord
	nbad   int64
	call   *pb.PythonCall // the failed call of bad[0]; nil if it had none
	trace  string         // the stack trace of that call

	excused int64 // the bad records that are failed invocations and don't count against the limit
	// allowsBad means that the job has --max-bad. Other batches may have used up that allowance already.
	allowsBad bool

	streamAt time.Time // when the field stream was last set

	programs map[int]*pb.RunningProgram // by process ID
}

// Progress returns the attempt's progress.
func (l *Live) Progress(fence *workpb.Fence) *workpb.Progress {
	l.mu.Lock()
	defer l.mu.Unlock()
	slow := protocol.Clip(l.calls.Load().Report().SlowRecord, protocol.MaxProgressBytes)
	records := l.records.Load()
	bytes := l.bytes.Load()
	var programs []*pb.RunningProgram
	for _, pid := range slices.Sorted(maps.Keys(l.programs)) {
		programs = append(programs, l.programs[pid])
	}
	return &workpb.Progress{
		Fence: fence, Records: records, Bytes: bytes, ShareDone: l.gauge.Load().share(records, bytes),
		Status: l.status, SlowRecord: slow, Stream: l.streamStatus(), Input: l.input, Call: l.calls.Load().Running(),
		Programs: protocol.ClipPrograms(programs), ReturnedFrom: l.ReturnedFrom(), LinkWait: l.linkWait(),
	}
}

// ReturnedFrom returns the position from which the attempt has given up the rest of its range. It returns 0 if the
// attempt keeps its whole range.
func (l *Live) ReturnedFrom() int64 { return l.returnedFrom.Load() }

// Ended is called with an attempt's outcome. If the attempt has stopped early, Ended marks the rest of its range
// as given up. This matters after a failover: the old leader may have granted these positions to other leases, and
// the new leader would otherwise drop those leases.
func (l *Live) Ended(o *workpb.Outcome) {
	if stop := o.GetStop(); stop != nil {
		l.returnedFrom.Store(max(stop.GetAt(), stop.GetFailedTo()))
	}
}

func (l *Live) read(records, bytes int64) {
	l.records.Add(records)
	l.bytes.Add(bytes)
}

func (l *Live) delivered(c *pb.Counters) {
	l.sinkRecords.Add(c.GetRecordsOut())
	l.sinkBytes.Add(c.GetBytesOut())
	l.sinkFiles.Add(c.GetFilesOut())
}

func (l *Live) setStatus(text string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.status = protocol.Clip(text, protocol.MaxProgressBytes)
}

func (l *Live) show(pid int, news *pb.RunningProgram) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if news == nil {
		delete(l.programs, pid)
		return
	}
	if l.programs == nil {
		l.programs = map[int]*pb.RunningProgram{}
	}
	news.Input = cmp.Or(news.Input, l.input)
	l.programs[pid] = news
}

func (l *Live) setInput(name string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.input = name
}

func (l *Live) setStream(status *pb.StreamStatus) {
	l.mu.Lock()
	grows := status.GetWantedSlots() > max(l.stream.GetWantedSlots(), 1)
	l.stream = status
	l.streamAt = time.Now()
	l.mu.Unlock()
	if grows && l.WantsSlots != nil {
		l.WantsSlots()
	}
}

// driverStuck is how long a stream's driver may go without updating its status. After that, the driver counts as
// blocked, for example by a sink that hangs.
const driverStuck = 5 * time.Second

// streamStatus returns the driver's last status, or nil. If the driver is blocked, the time for which it has been
// blocked is added to the lag.
func (l *Live) streamStatus() *pb.StreamStatus {
	age := time.Since(l.streamAt)
	if l.stream == nil || age < driverStuck {
		return l.stream
	}
	status := proto.CloneOf(l.stream)
	status.Lag = durationpb.New(status.GetLag().AsDuration() + age)
	return status
}

func (l *Live) note(n *pb.Note) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.notes = note.Gather(l.notes, n)
}

// count adds delta to a custom counter. If there are too many counters already, a new name is ignored.
func (l *Live) count(name string, delta int64) {
	name = protocol.Clip(name, protocol.MaxCounterNameBytes)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.custom == nil {
		l.custom = map[string]int64{}
	}
	protocol.AddCounter(l.custom, name, delta)
}

// keepFirstCall saves the failed call and the stack trace of the batch's first bad record. Call it before skip
// counts the record.
func (l *Live) keepFirstCall(bad *processor.BadRecord) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.nbad == 0 {
		l.call = bad.Call
		l.trace = bad.Trace
	}
}

// skip counts a bad record, and returns a failure if the lease's limit is exceeded. Unless atOnce is set, it
// delays this failure until it has collected protocol.MaxBadRecords records, so that the user sees several at a
// time.
func (l *Live) skip(bad *pb.BadRecord, lease *workpb.Lease, atOnce bool) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.nbad++
	if len(l.bad) < protocol.MaxBadRecords {
		l.bad = append(l.bad, bad)
	}
	if bad.GetFailedInvocation() && lease.GetMaySkipInvocations() {
		l.excused++
	} else if limit := lease.GetMaySkip(); uint64(l.nbad) > limit && (atOnce || l.nbad >= protocol.MaxBadRecords) {
		return l.failure(limit)
	}
	return nil
}

// tooManySkipped returns a failure if more than limit records were skipped.
func (l *Live) tooManySkipped(limit uint64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if uint64(l.nbad-l.excused) > limit {
		return l.failure(limit)
	}
	return nil
}

func (l *Live) failure(limit uint64) error {
	place := format.Where(l.bad[0].GetFile(), l.bad[0].GetOffset())
	reason := l.bad[0].GetReason()
	f := processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.BadRecord.New("place", place, "reason", reason))
	if limit > 0 || l.allowsBad {
		records := fmt.Sprint(l.nbad, " are")
		allowed := fmt.Sprint("only ", limit, " more")
		if l.nbad == 1 {
			records = "1 is"
		}
		if limit == 0 {
			allowed = "no more"
		}
		cause := note.TooManyBad.New("records", records, "allowed", allowed)
		f = processor.Fatal("a bad record%s: %s; %s", place, reason, cause.GetText())
		f.Detail.Notes = []*pb.Note{cause}
	} else if note.BlamesMemory(reason) {
		f = processor.Fatal("a record failed%s: %s", place, reason)
	}
	f.Detail.BadRecords = l.bad
	f.Detail.Call = l.call
	f.Detail.Detail = l.trace
	return f
}

// skipped describes the skipped records; nil if there are none.
func (l *Live) skipped() *pb.Failure {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.nbad == 0 {
		return nil
	}
	return &pb.Failure{Message: fmt.Sprintf("%d bad records were skipped", l.nbad), ExitStatus: -1, BadRecords: l.bad}
}

// counters adds the counts of the input and the job's custom counters to c, which may be nil.
func (l *Live) counters(c *pb.Counters) *pb.Counters {
	if c == nil {
		c = &pb.Counters{}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	c.RecordsIn = l.records.Load()
	c.BytesIn = l.bytes.Load()
	c.RecordsSkipped = l.nbad
	c.Custom = maps.Clone(l.custom)
	c.Notes = slices.Clone(l.notes)
	return c
}
