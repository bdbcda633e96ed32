package ledger

import (
	"bytes"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// A stream can use the coordinator in place of a broker, on either side or on both. The ledger then keeps two queues of
// bytes for the job, and a record passes through them in four steps:
//
//  1. A producer appends it to the input queue. One fact holds the data and the producer's new position.
//  2. The driver reads the input queue, one append at a time. Each checkpoint deletes the input that it covers.
//  3. The driver commits its results to the results queue. One fact holds the results and the driver's offsets.
//  4. A client reads the results queue, saves what it has read, and confirms it, which deletes those results.
//
// Small data is inline in its fact, and is spilled to objects once a queue has too much of it. The shell writes larger
// data to a uniquely named object before it passes the request to the ledger.
//
// Invariants (a quoted name is a planted bug that the simulator must find):
//
//   - Acknowledged input is processed once, in each producer's order. An append must begin at its producer's position,
//     so a repeated or delayed request adds nothing. "a delayed append is added again".
//   - Drivers and readers see only durable bytes. The shell delays what it reads until the facts so far are durable.
//     "bytes are read before their log entry is written".
//   - Results and offsets commit together, and a driver that was replaced neither commits nor checkpoints. A commit
//     needs a lease that is not void (see stream_drivers.go), and must follow the commit at which its driver resumed.
//     "results are committed without their offsets", "a replaced driver commits".
//   - Input is deleted only behind a durable checkpoint, and results only when they are confirmed or their job is
//     forgotten. "input is deleted before its checkpoint is in the log", "a checkpoint deletes input that it doesn't
//     cover", "a confirmation deletes later results".
//   - A position always yields the same following bytes, or an error, because neither a spill nor a retry changes it.
//     "a spill moves the bytes after a deleted entry".
//
// After a crash of the leader, a request has either taken effect or not, and its sender repeats it to find out. The
// next leader deletes any object whose fact was lost.

// MaxProducers limits the producers of a stream, because each is remembered for as long as the job.
const MaxProducers = 1_000

// CheckAppend returns the response to an append, as far as that doesn't depend on its data. It changes nothing, so the
// shell can call it before it stores the data. The response has AlreadyExisted if the append is a repetition.
func (l *Ledger) CheckAppend(e AppendRequested) *Response {
	response := &Response{Job: e.Job}
	job := l.state.Job(e.Job)
	if job == nil {
		response.Code = ResponseJobNotFound
		return response
	}

	producer := job.Producer(e.Producer.Name)
	// Any producer may end an input that has ended, so that producers need not agree on which of them does it.
	onlyEndsAgain := job.HasInputEnded && !e.HasData && e.From == producer.GetPosition() && e.Producer.Position == e.From
	switch {
	case !job.Settings.TakesAppends:
		response.Code = ResponseTakesNoAppends
	case bytes.Equal(producer.GetRequestHash(), e.Producer.RequestHash), onlyEndsAgain:
		response.AlreadyExisted = true
	case job.Phase.HasEnded():
		response.Code = ResponseJobEnded
	case job.HasInputEnded:
		response.Code = ResponseInputEnded
	case e.From != producer.GetPosition():
		response.Code = ResponseWrongPosition
	case producer == nil && len(job.Producers) >= MaxProducers && e.HasData:
		response.Code = ResponseTooManyProducers
	case e.HasData && l.IsQueueFull(&job.StreamInput):
		response.Code = ResponseQueueFull
	}
	return response
}

func (l *Ledger) handleAppendRequested(e AppendRequested) *Response {
	response := l.CheckAppend(e)
	if !l.admitQueueEntry(response, e.Data, proto.Size(e.Data)) {
		return response
	}

	l.logFact(&facts.InputAppended{Job: uint64(e.Job), Producer: e.Producer, Data: e.Data, IsLast: e.IsLast})
	l.handleQueueGrown(l.state.Job(e.Job), state.InputQueue)
	return response
}

// CheckCommit is like CheckAppend, for a driver's commit.
func (l *Ledger) CheckCommit(e CommitRequested) *Response {
	response := &Response{Job: e.Range.Job}
	job := l.state.Job(e.Range.Job)
	if job == nil {
		response.Code = ResponseJobNotFound
		return response
	}

	last := l.state.LastCommit(job)
	switch {
	case last != nil && last.CommitNumber == e.Number && model.FenceFromProto(last.Fence) == e.Fence:
		response.AlreadyExisted = true
	case !l.IsCurrentDriver(e.Fence, e.Range), e.Number != last.GetCommitNumber()+1:
		response.Code = ResponseDriverReplaced
	case l.IsQueueFull(&job.StreamResults):
		response.Code = ResponseQueueFull
	}
	return response
}

// IsCurrentDriver reports whether a lease is that of a stream's driver, and is not void. It may have expired, or come
// from an earlier leader.
func (l *Ledger) IsCurrentDriver(fence model.Fence, r model.Range) bool {
	return l.staleAttemptReason(fence, model.KindProcess, r) == "" && l.stageForRange(r).role == roleStream
}

func (l *Ledger) handleCommitRequested(e CommitRequested) *Response {
	// Input is freed only after its results are committed, so results need no room in the owner's memory. Spills bound
	// them instead.
	response := l.CheckCommit(e)
	if !l.admitQueueEntry(response, e.Data, l.offsetsGrowthBytes(e)) {
		return response
	}

	job := l.state.Job(e.Range.Job)
	offsets := &facts.CommittedOffsets{
		WriterJob: uint64(job.WriterJob()), CommitNumber: e.Number, Fence: e.Fence.Proto(), Head: e.OffsetsHead, Base: e.OffsetsBase,
	}
	l.logFact(&facts.ResultsCommitted{Job: uint64(job.ID), Data: e.Data, Offsets: offsets})
	l.handleQueueGrown(job, state.ResultsQueue)
	return response
}

// offsetsGrowthBytes returns how much a commit enlarges the base of its stream's offsets, or 0 if that base is small.
func (l *Ledger) offsetsGrowthBytes(e CommitRequested) int {
	job := l.state.Job(e.Range.Job)
	if job == nil || int64(len(e.OffsetsBase)) <= l.cfg.MaxInlineQueueBytes {
		return 0
	}
	return len(e.OffsetsBase) - len(l.state.LastCommit(job).GetBase())
}

// IsQueueFull reports whether a stream's queue has reached its limit. The entry that reaches the limit may exceed it.
func (l *Ledger) IsQueueFull(queue *state.StreamQueue) bool {
	return queue.Len() >= l.cfg.MaxStreamQueueBytes
}

// AreDeadLettersFull reports whether a stream must wait until its dead letters are dropped. They have the same limit as its
// queues, because they too could grow for ever. The lease that reaches the limit may exceed it.
func (l *Ledger) AreDeadLettersFull(job *state.Job) bool {
	return job.Settings.IsStream && job.DeadLetters.OutputBytes >= l.cfg.MaxStreamQueueBytes
}

// admitQueueEntry reports whether a request with the given response is to be logged. It changes the response to a
// refusal if the job's owner doesn't have memoryBytes left, and deletes data that is not logged.
func (l *Ledger) admitQueueEntry(response *Response, data *workpb.Output, memoryBytes int) bool {
	if response.IsNewlyAccepted() && memoryBytes > 0 {
		if !l.hasMemoryCapacity(l.state.Job(response.Job).Settings.User, int64(memoryBytes)) {
			response.Code = ResponseMemoryFull
		}
	}
	if !response.IsNewlyAccepted() && data.GetObject() != "" {
		l.emitWhenDurable(DropObjects{Objects: []string{data.Object}})
	}
	return response.IsNewlyAccepted()
}

// handleQueueGrown wakes a queue's readers at once, so that they wait for the same log entry as its writer.
func (l *Ledger) handleQueueGrown(job *state.Job, stage int) {
	l.emit(WakeQueueReaders{Job: job.ID})
	if l.IsQueueFull(job.StreamQueue(stage)) {
		l.notifyJobChanged(job.ID)
	}
	l.spillQueueIfLarge(job, stage)
}

// handleResultsConfirmed deletes the results that a client has saved.
func (l *Ledger) handleResultsConfirmed(e ResultsConfirmed) ResponseCode {
	job := l.state.Job(e.Job)
	if job == nil {
		return ResponseJobNotFound
	}
	results := &job.StreamResults
	switch {
	case e.Position > results.End:
		return ResponseWrongPosition
	case e.Position <= results.Start:
		return ResponseOK
	}

	if l.IsQueueFull(results) {
		l.notifyJobChanged(job.ID)
	}
	l.dropOutputs(results.Entries.List, 0, e.Position)
	l.logFact(&facts.ResultsConfirmed{Job: uint64(job.ID), Position: int64(e.Position)})

	if !job.Phase.HasEnded() || results.Len() > 0 {
		return ResponseOK
	}

	l.scheduleJobExpiry(l.defaultJobExpiry(job)) // which is sooner, now that no result is left
	if job.AwaitsReader() {
		l.stopAwaitingReader(job, &facts.HasReadersSet{HasReadingClients: job.HasReadingClients, At: int64(l.now)})
		l.pruneEndedJobs()
	}
	return ResponseOK
}

// spillQueueIfLarge moves a queue's inline entries to objects if they take too much memory. Each series of neighbouring
// inline entries becomes one object. It waits for earlier spills to finish, so that no entry is spilled twice.
func (l *Ledger) spillQueueIfLarge(job *state.Job, stage int) {
	queue := job.StreamQueue(stage)
	id := model.Range{Job: job.ID, Stage: stage}
	limit := l.cfg.MaxInlineQueueBytes
	if job.Phase.HasEnded() {
		limit = min(limit, int64(l.cfg.MaxInlineResultBytes))
	}
	if queue.InlineBytes() <= limit || l.queueSpillsInProgress[id] > 0 {
		return
	}

	entries := queue.Entries.List
	for i := 0; i < len(entries); i++ {
		spill := SpillOutputs{Range: model.Range{Job: job.ID, Stage: stage, From: entries[i].From}}
		for ; i < len(entries) && entries[i].Value.Object == ""; i++ {
			spill.Data = append(spill.Data, entries[i].Value.InlineData...)
			spill.Range.To = entries[i].To
		}
		if len(spill.Data) > 0 {
			l.queueSpillsInProgress[id]++
			l.emit(spill)
		}
	}
}

// handleQueueSpilled replaces a queue's inline entries by the object to which they were written, unless they have all
// been deleted meanwhile.
func (l *Ledger) handleQueueSpilled(e OutputSpilled) {
	id := model.Range{Job: e.Range.Job, Stage: e.Range.Stage}
	l.queueSpillsInProgress[id]--
	if l.queueSpillsInProgress[id] <= 0 {
		delete(l.queueSpillsInProgress, id)
	}

	job := l.state.Job(e.Range.Job)
	if job == nil || e.Range.To <= job.StreamQueue(e.Range.Stage).Start {
		l.emitWhenDurable(DropObjects{Objects: []string{e.Object}})
	} else {
		count, _ := jobdata.VerifyAndCountOutputs(e.Data) // damaged data fails when it is read
		l.logFact(&facts.OutputsPacked{Range: e.Range.Proto(), Object: e.Object, ObjectBytes: int64(len(e.Data)), BatchCount: count})
	}
	if job != nil {
		l.spillQueueIfLarge(job, e.Range.Stage)
	}
}
