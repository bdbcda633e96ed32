package state

import (
	"cmp"
	"fmt"
	"slices"
	"sort"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file contains the durable data of streams that use the coordinator as their source or as their sink. The
// protocol is explained in coordinator/ledger/stream_queues.go.

// The pseudo-stages that identify a stream's two queues in a range.
const (
	InputQueue   = jobdata.StreamInputStage
	ResultsQueue = jobdata.StreamResultsStage
)

// StreamQueue is a sequence of bytes that grows at its end and is deleted from its start. A position counts the bytes
// since the job began, so it means the same for as long as the job exists.
type StreamQueue struct {
	// Start is the first position that may still be read, and End is the position after the last byte.
	Start, End model.Position
	// Entries covers the positions from Start to End. An entry is one append or one commit, or several that were spilled
	// to one object. In that case, the first entry may begin before Start.
	Entries batching.Spans[*workpb.Output]
	// ProducerRanges says whose records the entries of appended input contain, in the order of the entries, so that
	// they can be sent again if an object is lost. An entry has at most one range for each producer.
	ProducerRanges ProducerRanges

	inlineBytes int64 // see InlineBytes
}

// ProducerRanges is a list of ranges, which are never modified.
type ProducerRanges []*facts.ProducerRange

// firstAfter returns the index of the first range whose entry ends after a position.
func (ranges ProducerRanges) firstAfter(at model.Position) int {
	return sort.Search(len(ranges), func(i int) bool { return ranges[i].EntryEnd > int64(at) })
}

// ProducersOfEntry returns the ranges of an entry. Entries from a snapshot of release 0.1.0 have none.
func (q *StreamQueue) ProducersOfEntry(entry OutputSpan) ProducerRanges {
	return slices.Clone(q.ProducerRanges[q.ProducerRanges.firstAfter(entry.From):q.ProducerRanges.firstAfter(entry.To)])
}

// mergeProducerRanges joins each producer's ranges in the entries that become one entry.
func (q *StreamQueue) mergeProducerRanges(from, to model.Position) {
	first, end := q.ProducerRanges.firstAfter(from), q.ProducerRanges.firstAfter(to)
	var merged ProducerRanges
	byProducer := map[string]*facts.ProducerRange{}
	for _, r := range q.ProducerRanges[first:end] {
		if byProducer[r.Producer] == nil {
			byProducer[r.Producer] = &facts.ProducerRange{EntryEnd: int64(to), Producer: r.Producer, From: r.From}
			merged = append(merged, byProducer[r.Producer])
		}
		byProducer[r.Producer].To = r.To
	}
	q.ProducerRanges = slices.Replace(q.ProducerRanges, first, end, merged...)
}

// entryOverheadBytes estimates the memory of a queue's entry or of a producer, without their data.
const entryOverheadBytes = 400

// producerRangeBytes estimates the memory of a ProducerRange.
const producerRangeBytes = 120

// Len returns the number of bytes in the queue.
func (q *StreamQueue) Len() int64 { return int64(q.End - q.Start) }

// InlineBytes estimates the memory of the entries whose data is in the state rather than in an object.
func (q *StreamQueue) InlineBytes() int64 { return q.inlineBytes }

func inlineEntryBytes(entry *workpb.Output) int64 {
	if entry.GetObject() != "" {
		return 0
	}
	return entryOverheadBytes + int64(len(entry.GetInlineData()))
}

// EntriesFrom returns up to maxEntries entries, beginning with the one that contains a position. The first entry may
// begin before that position.
func (q *StreamQueue) EntriesFrom(at model.Position, maxEntries int) []OutputSpan {
	entries := q.Entries.List[q.Entries.FirstEndingAfter(at):]
	return slices.Clone(entries[:min(len(entries), maxEntries)])
}

// push adds an entry at the end. It does nothing if the entry is nil.
func (q *StreamQueue) push(entry *workpb.Output) {
	if entry == nil {
		return
	}
	from := q.End
	q.End += model.Position(entry.Bytes)
	q.Entries.Insert(from, q.End, entry)
	q.inlineBytes += inlineEntryBytes(entry)
}

// dropBefore deletes the bytes before a position.
func (q *StreamQueue) dropBefore(at model.Position) {
	q.Start = max(q.Start, min(at, q.End))
	q.removeEntries(0, q.Entries.FirstEndingAfter(q.Start))
	q.ProducerRanges = slices.Delete(q.ProducerRanges, 0, q.ProducerRanges.firstAfter(q.Start))
}

func (q *StreamQueue) removeEntries(first, end int) {
	for _, entry := range q.Entries.List[first:end] {
		q.inlineBytes -= inlineEntryBytes(entry.Value)
	}
	q.Entries.RemoveByIndex(first, end)
}

// applySpill replaces inline entries by the object to which they were written. Some of them may have been deleted
// while the object was being written.
func (q *StreamQueue) applySpill(f *facts.OutputsPacked) error {
	r := model.RangeFromProto(f.Range)
	if r.To <= q.Start || r.To > q.End {
		return fmt.Errorf("positions %d to %d of a queue of job %d are spilled, and are not there", r.From, r.To, r.Job)
	}
	q.removeEntries(q.Entries.FirstEndingAfter(r.From), q.Entries.FirstEndingAfter(r.To))
	q.Entries.Insert(r.From, r.To, &workpb.Output{
		Bytes: int64(r.To - r.From), BatchCount: f.BatchCount, Object: f.Object, ObjectBytes: f.ObjectBytes,
	})
	q.mergeProducerRanges(r.From, r.To)
	return nil
}

// StreamQueue returns the queue that a pseudo-stage identifies, or nil for any other stage.
func (job *Job) StreamQueue(stage int) *StreamQueue {
	switch stage {
	case InputQueue:
		return &job.StreamInput
	case ResultsQueue:
		return &job.StreamResults
	}
	return nil
}

// StreamMemoryBytes estimates the memory of a stream's queues and producers.
func (job *Job) StreamMemoryBytes() int64 {
	entries := len(job.StreamInput.Entries.List) + len(job.StreamResults.Entries.List) + len(job.Producers)
	rangeBytes := int64(len(job.StreamInput.ProducerRanges)) * producerRangeBytes
	return job.StreamInput.inlineBytes + job.StreamResults.inlineBytes + int64(entries)*entryOverheadBytes + rangeBytes
}

// Producer returns the state of a stream's producer, or nil if it has never appended.
func (job *Job) Producer(name string) *facts.Producer {
	if i, found := job.findProducer(name); found {
		return job.Producers[i]
	}
	return nil
}

func (job *Job) findProducer(name string) (index int, found bool) {
	return slices.BinarySearchFunc(job.Producers, name, func(p *facts.Producer, name string) int { return cmp.Compare(p.Name, name) })
}

func (job *Job) applyInputAppended(f *facts.InputAppended) error {
	if f.Producer == nil || job.HasInputEnded {
		return fmt.Errorf("an append to job %d has no producer, or follows the end of the input", job.ID)
	}

	if input := &job.StreamInput; f.Data != nil {
		input.ProducerRanges = append(input.ProducerRanges, &facts.ProducerRange{
			EntryEnd: int64(input.End) + f.Data.Bytes,
			Producer: f.Producer.Name, From: job.Producer(f.Producer.Name).GetPosition(), To: f.Producer.Position,
		})
	}
	if i, found := job.findProducer(f.Producer.Name); found {
		job.Producers[i] = f.Producer
	} else {
		job.Producers = slices.Insert(job.Producers, i, f.Producer)
	}
	job.StreamInput.push(f.Data)
	job.HasInputEnded = f.IsLast
	return nil
}

// MayPlanStreamAgain reports whether a stream has processed nothing as far as the coordinator knows, so that a retry may
// read its input in another way. If another sink has results nevertheless, the new driver continues after them.
func (job *Job) MayPlanStreamAgain() bool {
	hasProcessed := job.StreamInput.Start > 0 || job.StreamResults.End > 0 || job.DeadLetters.PositionCount > 0
	for _, stage := range job.Stages[1:] {
		hasProcessed = hasProcessed || stage.CumulativeTotals().Counters.GetRecordsIn() > 0
	}
	return job.Settings.IsStream && job.Settings.WriterJob == 0 && !hasProcessed
}

// WriterJob returns the first job in the chain of streams that this job replaces, or else the job's own ID.
func (job *Job) WriterJob() model.JobID { return cmp.Or(model.JobID(job.Settings.WriterJob), job.ID) }

// LastCommit returns the last commit of a stream, or nil if there is none. Streams that replace each other share their
// commit numbers and offsets, as they would in any other sink, although each job keeps its own results.
func (s *State) LastCommit(job *Job) *facts.CommittedOffsets {
	if i, found := s.findLastCommit(job); found {
		return s.LastCommits[i]
	}
	return nil
}

func (s *State) findLastCommit(job *Job) (index int, found bool) {
	byWriter := func(c *facts.CommittedOffsets, id model.JobID) int { return cmp.Compare(model.JobID(c.WriterJob), id) }
	return slices.BinarySearchFunc(s.LastCommits, job.WriterJob(), byWriter)
}

func (s *State) applyResultsCommitted(job *Job, f *facts.ResultsCommitted) error {
	last := s.LastCommit(job)
	if f.Offsets.GetCommitNumber() != last.GetCommitNumber()+1 {
		return fmt.Errorf("commit %d of job %d follows commit %d", f.Offsets.GetCommitNumber(), job.ID, last.GetCommitNumber())
	}

	offsets := model.ShallowCopy(f.Offsets)
	if offsets.Base == nil {
		offsets.Base = last.GetBase()
	}
	if i, found := s.findLastCommit(job); found {
		s.LastCommits[i] = offsets
	} else {
		s.LastCommits = slices.Insert(s.LastCommits, i, offsets)
	}
	job.StreamResults.push(f.Data)
	return nil
}

// dropLastCommitIfUnused drops the last commit of a job that was just forgotten, unless another job shares it.
func (s *State) dropLastCommitIfUnused(forgotten *Job) {
	sharesCommit := func(job *Job) bool { return job.WriterJob() == forgotten.WriterJob() }
	if i, found := s.findLastCommit(forgotten); found && !slices.ContainsFunc(s.Jobs, sharesCommit) {
		s.LastCommits = slices.Delete(s.LastCommits, i, i+1)
	}
}
