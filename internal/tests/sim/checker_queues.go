package sim

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file checks the streams that jobs_queues.go simulates, against the invariants in
// coordinator/ledger/stream_queues.go. The model keeps every record that the log has ever added to a queue.

// queueModel is what the log says about a stream's queues.
type queueModel struct {
	input, results     []outputChunk
	positionByProducer [maxProducers]int64
	checkpointed       model.Position // the position in the input of the last checkpoint
}

func (m *queueModel) records(queue int) []outputChunk {
	if queue == state.InputQueue {
		return m.input
	}
	return m.results
}

// checkFact updates the model for a durable fact about the stream. Each producer's records must be logged once and in
// order, and the last offsets must always account for exactly the results so far.
func (s *queueStream) checkFact(f state.Fact, job *state.Job) {
	ck, m := s.w.checker, &s.logged
	switch f := f.(type) {
	case *facts.InputAppended:
		for _, r := range ck.mustReadChunks(f.Data) {
			if int64(r.To) != m.positionByProducer[r.From] {
				ck.reportViolation("record %d of producer %d is appended, want record %d next", r.To, r.From, m.positionByProducer[r.From])
			}
			m.positionByProducer[r.From]++
			m.input = append(m.input, r)
		}
	case *facts.ResultsCommitted:
		id := attemptIDOfFence(model.FenceFromProto(f.Offsets.Fence))
		ck.checkDriverIsNewest("commits", s.driversByAttempt[id].lease.Range, id)
		m.results = append(m.results, ck.mustReadChunks(f.Data)...)
		if end := committedPosition(ck.durableState.LastCommit(job)); !slices.Equal(m.results, filterRecords(m.input[:end])) {
			ck.reportViolation("the %d committed results are not those of the input before the committed offset %d", len(m.results), end)
		}
	case *facts.RangeDone:
		if f.Range.Stage > 0 {
			m.checkpointed = s.driversByAttempt[ck.mustReadChunks(f.Output)[0].AttemptID].checkpointed
		}
		isComplete := len(m.input) == len(s.ackedByProducer)*int(s.recordsPerProducer) && slices.Equal(m.results, filterRecords(m.input))
		if job.Phase == state.PhaseDone && !isComplete {
			ck.reportViolation("the stream is done, but has only %d records and %d results", len(m.input), len(m.results))
		}
	}
}

// checkQueuesKept checks that the log and the store still have all input after the last checkpoint, and all results that
// the reader has not saved, at their original positions.
func (ck *checker) checkQueuesKept() {
	for _, job := range ck.durableState.Jobs {
		if s := ck.jobs[job.ID].def.queues; s != nil {
			s.checkQueueKept(job, state.InputQueue, s.logged.checkpointed)
			s.checkQueueKept(job, state.ResultsQueue, model.Position(len(s.savedResults)))
		}
	}
}

func (s *queueStream) checkQueueKept(job *state.Job, queue int, neededFrom model.Position) {
	ck, q := s.w.checker, job.StreamQueue(queue)
	records, exist := s.w.store.readEntries(q.Entries.List, q.Start)
	switch {
	case q.Start > neededFrom:
		ck.reportViolation("queue %d is deleted up to position %d, but is needed from %d", queue, q.Start, neededFrom)
	case !exist:
		ck.reportViolation("an object of queue %d is deleted, but is still needed", queue)
	case !slices.Equal(records, s.logged.records(queue)[q.Start:]):
		ck.reportViolation("queue %d has changed: from position %d on, it has %v", queue, q.Start, records)
	}
}

// checkAcknowledged checks that a position that a producer has received is in the log.
func (s *queueStream) checkAcknowledged(producer int, position int64) {
	if logged := s.logged.positionByProducer[producer]; position > logged {
		s.w.checker.reportViolation("producer %d is told position %d, but the log has only %d of its records", producer, position, logged)
	}
}

// checkRead checks that a driver or a reader has received exactly the records that the log has at a position.
func (s *queueStream) checkRead(queue int, at model.Position, records []outputChunk) {
	logged := s.logged.records(queue)
	if end := int(at) + len(records); end > len(logged) || !slices.Equal(records, logged[at:end]) {
		s.w.checker.reportViolation("positions %d to %d of queue %d are read as %v, which is not in the log", at, end, queue, records)
	}
}
