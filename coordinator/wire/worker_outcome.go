package wire

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// An outcome is a worker's report on one attempt at a batch. The ledger logs parts of it and keeps them in memory, so
// a faulty or newer worker must not be able to put anything unbounded or unknown there. Measurements are clamped
// silently. An invalid output or plan, in contrast, turns the outcome into a failure.
//
// To drop unknown protobuf fields, a message is overwritten with a literal that lists the known ones.

// maxReportedNameBytes limits how much of an invalid object name is quoted in an error message.
const maxReportedNameBytes = 500

// sanitizeOutcome sanitizes an outcome from a worker, in place. It clamps all values to their limits. It drops
// unknown protobuf fields from the parts that the ledger keeps, but not from a plan. If the outcome's plan or
// output is invalid, sanitizeOutcome turns the outcome into a failure.
func sanitizeOutcome(o *workpb.Outcome, worker model.WorkerID) {
	o.Kind = knownEnumOrZero(o.Kind)
	o.Failure = protocol.TruncateFailure(o.Failure)
	switch knownEnumOrZero(o.Class) {
	// The class is unknown, or is a class that only the ledger may assign. Treat the failure as retryable.
	case model.ClassUnspecified, model.ClassCrashed:
		o.Class = model.ClassRetryable
	}

	if r := o.Range; r != nil {
		*r = pb.Range{Job: r.Job, Stage: r.Stage, From: r.From, To: r.To}
	}
	sanitizeMeasurements(o)

	mayHavePlan := o.Kind == model.KindPlan || o.Kind == model.KindProcess
	if !model.IsSuccess(o.Class) || !mayHavePlan {
		o.Plan = nil
	}
	if !model.IsSuccess(o.Class) {
		return
	}

	if err := sanitizeAttemptOutputs(o, worker); err != nil {
		rejectOutcome(o, model.ClassRetryable, err)
		return
	}
	if o.Plan != nil {
		o.Plan.Original = nil
		o.Plan.DataFolders = o.Plan.DataFolders[:min(len(o.Plan.DataFolders), protocol.MaxDataFolders)]
		if err := validateReportedPlan(o); err != nil {
			rejectOutcome(o, model.ClassFatal, err)
		}
	}
}

// sanitizeMeasurements clamps an outcome's durations, counters and diagnostic texts.
func sanitizeMeasurements(o *workpb.Outcome) {
	if d := o.Elapsed; d != nil {
		clamped := max(d.AsDuration(), 0)
		*d = durationpb.Duration{Seconds: int64(clamped / time.Second), Nanos: int32(clamped % time.Second)}
	}
	elapsed := o.Elapsed.AsDuration()
	o.LoadTime = clampDuration(o.LoadTime, elapsed)
	o.RateWait = clampDuration(o.RateWait, elapsed)
	o.NetworkWait = sanitizeNetworkWait(o.NetworkWait, elapsed)
	elapsedAfterLoad := elapsed - o.LoadTime.AsDuration()
	o.RetryTime = clampDuration(o.RetryTime, elapsedAfterLoad)
	o.SeekTime = clampDuration(o.SeekTime, elapsedAfterLoad)
	for i, stepTime := range o.StepTimes {
		o.StepTimes[i] = clampDuration(stepTime, maxStepTime)
	}

	o.RetriedError = protocol.Truncate(o.RetriedError, protocol.MaxProgressTextBytes)
	o.InputName = protocol.Truncate(o.InputName, protocol.MaxProgressTextBytes)
	o.NotableCalls = o.NotableCalls[:min(len(o.NotableCalls), protocol.MaxItemsPerOutcome)]
	for i, call := range o.NotableCalls {
		o.NotableCalls[i] = protocol.TruncateItem(call)
	}
	if o.Counters != nil {
		sanitizeCounters(o.Counters)
	}
}

// sanitizeAttemptOutputs validates what a successful attempt has produced: its output, its dead letters and any early
// stop.
func sanitizeAttemptOutputs(o *workpb.Outcome, worker model.WorkerID) (err error) {
	// Read the shuffle servers first, because sanitizeOutput drops them.
	producer, partner := o.Output.GetShuffleServer(), o.Output.GetPartner()
	o.Output, err = sanitizeOutput(o.Output, o.Range, o.Fence)
	if err != nil {
		return err
	}
	if o.DeadLetters != nil {
		o.DeadLetters, err = sanitizeOutput(o.DeadLetters, jobdata.DeadLetterRange(o.Range), o.Fence)
		if err != nil {
			return err
		}
	}

	if producer != nil && o.Output.GetObject() != "" {
		producer.Worker = string(worker)
		if err := setShuffleServers(o.Output, producer, partner); err != nil {
			return err
		}
	}
	if o.EarlyStop != nil {
		return sanitizeBatchStopPosition(o)
	}
	return nil
}

// maxPostponedRetryDelay limits the pause before a postponed retry.
const maxPostponedRetryDelay = time.Minute

// sanitizeBatchStopPosition validates the position at which a batch has stopped early. It returns an error if that
// position lies outside the batch, or if the batch has made no progress.
func sanitizeBatchStopPosition(o *workpb.Outcome) error {
	s := o.EarlyStop
	from := o.Range.GetFrom()
	to := model.RangeKeptByWorker(o.Range, o.ReturnedFrom).GetTo()
	if p := s.PostponedRetry; p != nil {
		s.PostponedRetry = &workpb.PostponedRetry{Number: p.Number, Backoff: clampDuration(p.Backoff, maxPostponedRetryDelay)}
	}
	s.Failure = protocol.TruncateFailure(s.Failure)
	s.FailedCall = protocol.TruncateItem(s.FailedCall)

	valid := from < s.Position && s.Position < to
	if s.Failure != nil { // the failed range may begin at the batch's first position
		valid = from <= s.Position && s.Position < s.FailedTo && s.FailedTo <= to
	}
	if !valid || o.Kind != model.KindProcess {
		return fmt.Errorf("a batch from %d to %d can't stop at %d", from, to, s.Position)
	}
	return nil
}

// rejectOutcome turns an outcome into a failure, after the coordinator has found the outcome to be invalid.
func rejectOutcome(o *workpb.Outcome, class model.OutcomeClass, cause error) {
	o.Class = class
	o.Output = nil
	o.Plan = nil
	o.Failure = protocol.TruncateFailure(&pb.Failure{Message: cause.Error(), ExitStatus: -1})
}

// maxInlineOutputBytes is the maximum size of the inline data in an outcome: 64 KiB, plus room for the frames' headers.
const maxInlineOutputBytes = 64<<10 + 1<<10

// sanitizeOutput validates an attempt's output and returns it, or returns nil if it is empty. Inline data must
// consist of complete outputs. An output in the store must have the object name that belongs to the attempt's
// lease.
func sanitizeOutput(m *workpb.Output, r *pb.Range, f *workpb.Fence) (_ *workpb.Output, err error) {
	object := m.GetObject()
	data := m.GetInlineData()
	var points []*workpb.SeekPoint
	// Compute the count here instead of trusting the worker, because readers allocate memory based on it.
	batchCount := int64(1)

	switch {
	case object != "":
		if expected := jobdata.OutputName(r, f); object != expected {
			return nil, fmt.Errorf("the output lies in the object %s; that of its lease would be %s", protocol.Truncate(object, maxReportedNameBytes), expected)
		}
		data = nil
		for _, p := range m.SeekPoints[:min(len(m.SeekPoints), jobdata.MaxSeekPoints)] {
			points = append(points, &workpb.SeekPoint{Records: max(p.GetRecords(), 0), Offset: max(p.GetOffset(), 0)})
		}
	case len(data) == 0:
		return nil, nil
	case len(data) > maxInlineOutputBytes:
		return nil, fmt.Errorf("the output has %d bytes in the outcome; at most %d are allowed", len(data), maxInlineOutputBytes)
	default:
		if batchCount, err = jobdata.VerifyAndCountOutputs(data); err != nil {
			return nil, err
		}
	}

	*m = workpb.Output{
		Kind:        knownEnumOrZero(m.Kind),
		Bytes:       max(m.Bytes, 0),
		Records:     max(m.Records, 0),
		BatchCount:  batchCount,
		Object:      object,
		ObjectBytes: max(m.ObjectBytes, 0),
		InlineData:  data,
		SeekPoints:  points,
		IndexBytes:  max(m.IndexBytes, 0),
	}
	return m, nil
}

// setShuffleServers validates the workers that are said to hold an output, and adds them to it. The ledger refuses an
// output that is left without a partner.
func setShuffleServers(o *workpb.Output, producer, partner *workpb.ShuffleServer) (err error) {
	o.ShuffleServer, err = sanitizeShuffleServer(producer)
	if err != nil || partner == nil || partner.Worker == producer.Worker {
		return err
	}
	o.Partner, err = sanitizeShuffleServer(partner)
	return err
}

func sanitizeShuffleServer(m *workpb.ShuffleServer) (*workpb.ShuffleServer, error) {
	address := normalizeIPAddress(m.Address)
	if address == "" {
		return nil, fmt.Errorf("the output is held at %.80q, which is not an IP address with a port", m.Address)
	}
	return &workpb.ShuffleServer{
		Worker: protocol.Truncate(m.Worker, maxReportedNameBytes), Address: address, Incarnation: m.Incarnation,
	}, nil
}

// normalizeIPAddress returns an IP address with its port, or "" if the text is anything else.
func normalizeIPAddress(text string) string {
	address, err := netip.ParseAddrPort(protocol.Truncate(text, maxReportedNameBytes))
	if err != nil {
		return ""
	}
	return address.String()
}

// validateReportedPlan rejects a plan if its file list belongs to another lease, or if it has an enum value that this
// version doesn't know. The ledger checks the rest of the plan.
func validateReportedPlan(o *workpb.Outcome) error {
	list := o.Plan.FileList
	expected := jobdata.FileListName(o.Range, o.Fence)
	if list != nil && list.Object != expected {
		return fmt.Errorf("the plan's files are listed in the object %s; that of its lease would be %s", protocol.Truncate(list.Object, maxReportedNameBytes), expected)
	}

	if unit := list.GetUnit(); !isKnownEnum(unit) {
		return fmt.Errorf("the files have a unit of number %d: the worker that planned them is newer than its coordinator", unit)
	}
	for _, f := range o.Plan.Fragments {
		if !isKnownEnum(f.Unit) {
			return fmt.Errorf("fragment %s has a unit of number %d: the worker that planned it is newer than its coordinator", f.Path, f.Unit)
		}
	}

	hasUnknownMode := func(r *workpb.StageRead) bool { return !isKnownEnum(r.Mode) }
	for _, s := range o.Plan.Stages {
		isKnown := isKnownEnum(s.Input) && isKnownEnum(s.Output) && isKnownEnum(s.Cut.GetRule())
		if !isKnown || slices.ContainsFunc(s.Reads, hasUnknownMode) {
			return fmt.Errorf("stage %s has an input, output or cut that is not known: the worker that planned it is newer than its coordinator", s.Name)
		}
	}
	return nil
}

// sanitizeCounters brings counters within the protocol's limits.
func sanitizeCounters(c *pb.Counters) {
	var custom map[string]int64
	if len(c.Custom) > 0 {
		custom = map[string]int64{}
		for _, name := range slices.Sorted(maps.Keys(c.Custom)) {
			if len(name) <= protocol.MaxCounterNameBytes && len(custom) < protocol.MaxCounters {
				custom[name] = c.Custom[name]
			}
		}
	}

	*c = pb.Counters{
		RecordsIn:       max(c.RecordsIn, 0),
		BytesIn:         max(c.BytesIn, 0),
		RecordsOut:      max(c.RecordsOut, 0),
		BytesOut:        max(c.BytesOut, 0),
		RecordsSkipped:  max(c.RecordsSkipped, 0),
		RecordsRepeated: max(c.RecordsRepeated, 0),
		FilesOut:        max(c.FilesOut, 0),
		Custom:          custom,
		Notes:           protocol.TruncateNotes(c.Notes, note.MaxAttemptNotes+1),
	}
}
