package sim

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file simulates a stream whose input and results the ledger keeps (see coordinator/ledger/stream_queues.go).
// Producers append numbered records, a driver filters them, and a reader saves and confirms the results. Each of them
// sends its next request at short intervals, whether or not it has had a reply, so requests are repeated and overtake
// each other. checker_queues.go has the model.
//
// A record is an outputChunk, whose From is its producer and whose To is its number. It counts as one byte of a queue.

const (
	// maxProducers is the largest number of producers, not counting their zombies.
	maxProducers = 3
	// maxQueueStreamLeases is far more leases than a stream needs for its input.
	maxQueueStreamLeases = 1000
	// brokenDriverMessage is the failure of a driver that fails its job on purpose.
	brokenDriverMessage = "the driver breaks"
)

// queueStream is what the producers, the drivers and the reader of one stream share.
type queueStream struct {
	*client
	recordsPerProducer int64
	ackedByProducer    []int64 // the highest position that each producer has had acknowledged
	driversByAttempt   map[uint64]*queueDriver
	savedResults       []outputChunk // what the reader has saved; its length is the reader's token
	logged             queueModel
}

// setUpQueueStream replaces a world's jobs with one such stream, and its faults with those that disturb a stream most.
func (w *world) setUpQueueStream() {
	p := w.params
	often := func() time.Duration { return w.randDuration(4*time.Second, 20*time.Second) }
	w.params = worldParams{
		ledger: w.drawConfig(1), positionsPerRecord: 1, objectOutputChance: randElement(w, []float64{0, 0.3, 0.3, 1}),
		maxNetworkLatency: p.maxNetworkLatency, maxStoreLatency: 5 * p.maxStoreLatency, bytesBetweenSnapshots: p.bytesBetweenSnapshots / 4,
		storeFailureChance: p.storeFailureChance, storeLagChance: p.storeLagChance, falseTakeoverChance: p.falseTakeoverChance,
		disconnectInterval: often(), workerFreezeInterval: often() / 2, workerCrashInterval: 2 * often(),
		leaderCrashInterval: often(), leaderFreezeInterval: 2 * often(), faultsEndAt: 30 * time.Second,
	}
	w.params.ledger.MaxStreamQueueBytes = int64(w.randInt(3, 30))
	w.params.ledger.MaxInlineQueueBytes = int64(w.randInt(0, 3000))
	w.coordinators = nil
	w.workers = nil
	w.populate(w.randInt(1, 3), w.randInt(2, 3), 0)

	d := &jobDef{submissionKey: "key-0", cancelAt: w.randDurationOrZero(0.2, 20*time.Second)}
	d.settings = &facts.JobSettings{IsStream: true, TakesAppends: true, AwaitsReader: true, Limits: &pb.Limits{}}
	w.convertToStream(d)
	d.recordCount = maxQueueStreamLeases
	d.plan.Fragments[0].Extent = maxQueueStreamLeases
	d.timePerRecord = w.randDuration(300*time.Millisecond, time.Second)
	d.computeCumulativeCounts()
	w.clients = []*client{{w: w, def: d}}
	d.queues = &queueStream{
		client: w.clients[0], recordsPerProducer: int64(w.randInt(10, 50)), ackedByProducer: make([]int64, w.randInt(1, maxProducers)),
		driversByAttempt: map[uint64]*queueDriver{},
	}
}

// startClients starts the producers and the reader, once the job is accepted.
func (s *queueStream) startClients() {
	for i := range s.ackedByProducer {
		(&producer{queueCaller: queueCaller{queueStream: s}, index: i}).tick()
	}
	(&queueReader{queueCaller: queueCaller{queueStream: s}}).tick()
}

// queueCaller is a process that calls the leader about a stream.
type queueCaller struct {
	*queueStream
	replyCount int // how many replies it has received
}

// queueCall is a request about a stream.
type queueCall struct {
	queue   int
	records []outputChunk // the records to add to the queue, if any
	isRead  bool          // the reply needs no proof of leadership
	// serve runs at the leader, and gets the stored records. It returns what the caller does when the reply arrives.
	serve func(l *leader, job *state.Job, data *workpb.Output) (receive func())
}

// call sends a request to any coordinator that believes that it leads. The request may be late, and the reply may get
// lost. The caller ignores a reply if it has received another since it sent the request.
func (c *queueCaller) call(r queueCall) {
	w := c.w
	leaders := slices.DeleteFunc(slices.Clone(w.coordinators), func(at *coordinator) bool { return at.leader == nil })
	if len(leaders) == 0 {
		return
	}
	l := randElement(w, leaders).leader
	replyCount := c.replyCount
	reply := func(receive func()) {
		w.scheduleAfter(w.randDuration(0, w.params.maxNetworkLatency), func() {
			if c.replyCount == replyCount && !c.isFinished && !w.faultOccurs(0.1) {
				c.replyCount++
				receive()
			}
		})
	}

	delay := w.randDuration(0, w.params.maxNetworkLatency+w.params.maxStoreLatency)
	if w.faultOccurs(0.1) {
		delay = w.randDuration(0, 10*time.Second)
	}
	data := c.storeRecords(r.queue, r.records)
	l.scheduleInProcess(delay, func() {
		job := l.ledger.State().Job(c.jobID)
		if l.coordinator.leader != l || job == nil {
			return
		}
		receive := r.serve(l, job, data)
		if r.isRead {
			l.dispatcher.WhenFactsDurable(func() { reply(receive) })
		} else {
			l.dispatcher.WhenDurable(func() { reply(receive) })
		}
		l.flushToLog()
	})
}

// storeRecords converts records to an entry of a queue. Sometimes it writes an object, which exists before its fact.
func (s *queueStream) storeRecords(queue int, records []outputChunk) *workpb.Output {
	if len(records) == 0 {
		return nil
	}
	var data []byte
	for _, r := range records {
		data = append(data, r.encode()...)
	}
	if !s.w.chance(s.w.params.objectOutputChance) {
		return &workpb.Output{Bytes: int64(len(records)), InlineData: data}
	}
	name := fmt.Sprint(jobdata.StagePrefix(uint64(s.jobID), queue), s.w.Uint64())
	s.w.store.outputs[name] = data
	return &workpb.Output{Bytes: int64(len(records)), Object: name, ObjectBytes: int64(len(data))}
}

// read asks for a queue's next records. receive also learns whether they are the last that the queue will ever get.
func (c *queueCaller) read(queue int, at model.Position, receive func(records []outputChunk, isLast bool)) {
	c.call(queueCall{isRead: true, serve: func(_ *leader, job *state.Job, _ *workpb.Output) func() {
		q := job.StreamQueue(queue)
		if at < q.Start {
			return func() {}
		}
		entries := q.EntriesFrom(at, c.w.randInt(1, 4))
		end := q.End
		hasEnded := queue == state.InputQueue && job.HasInputEnded || job.Phase.HasEnded() && !job.CanBeRetried()
		return func() {
			if records, exist := c.w.store.readEntries(entries, at); exist {
				c.checkRead(queue, at, records)
				receive(records, hasEnded && at+model.Position(len(records)) == end)
			}
		}
	}})
}

// readEntries returns the records of a queue's entries from a position on, and whether all their objects exist.
func (s *fakeStore) readEntries(entries []state.OutputSpan, from model.Position) (records []outputChunk, exist bool) {
	for _, entry := range entries {
		chunks, exists := s.readChunks(entry.Value)
		if !exists {
			return nil, false
		}
		records = append(records, chunks[max(from-entry.From, 0):]...)
	}
	return records, true
}

// drawPause draws the time between two requests of a caller.
func (c *queueCaller) drawPause() time.Duration {
	return c.w.randDuration(20*time.Millisecond, 500*time.Millisecond)
}

// producer is one process of a producer. It appends all its records, and ends the input once the others have too.
type producer struct {
	queueCaller
	index       int
	hasPosition bool
	from, to    int64 // the positions of the next append, which stay the same until it is acknowledged
	hasExited   bool
}

func (p *producer) tick() {
	if p.isFinished || p.hasExited {
		return
	}
	p.w.scheduleAfter(2*p.drawPause(), p.tick)

	switch {
	case p.w.faultOccurs(0.03): // it is restarted, and the old process may survive as a zombie
		p.hasExited = p.w.chance(0.6)
		(&producer{queueCaller: queueCaller{queueStream: p.queueStream}, index: p.index}).tick()
	case p.hasPosition:
		p.append()
	default:
		p.call(queueCall{serve: func(_ *leader, job *state.Job, _ *workpb.Output) func() {
			position := job.Producer(fmt.Sprint(p.index)).GetPosition()
			return func() { p.continueAt(position) }
		}})
	}
}

// continueAt prepares the next append, after the leader has reported or acknowledged a position.
func (p *producer) continueAt(position int64) {
	p.checkAcknowledged(p.index, position)
	p.ackedByProducer[p.index] = max(p.ackedByProducer[p.index], position)
	p.hasPosition = true
	p.from = position
	p.to = min(position+int64(p.w.randInt(1, 4)), p.recordsPerProducer)
}

func (p *producer) append() {
	var records []outputChunk
	for n := p.from; n < p.to; n++ {
		records = append(records, outputChunk{From: uint32(p.index), To: uint32(n)})
	}
	positions := slices.Clone(p.ackedByProducer)
	positions[p.index] = p.to
	e := ledger.AppendRequested{Job: p.jobID, From: p.from, HasData: p.from < p.to, IsLast: slices.Min(positions) == p.recordsPerProducer}
	e.Producer = &facts.Producer{Name: fmt.Sprint(p.index), Position: p.to, RequestHash: fmt.Append(nil, p.from, p.to, e.IsLast)}
	if !e.HasData && !e.IsLast {
		return
	}

	p.call(queueCall{queue: state.InputQueue, records: records, serve: func(l *leader, _ *state.Job, data *workpb.Output) func() {
		e.Data = data
		response := l.dispatcher.HandleEvent(e)
		p.w.recordEvent(fmt.Sprint("append ", response.Code, response.AlreadyExisted))
		return func() {
			switch response.Code {
			case ledger.ResponseOK:
				p.continueAt(e.Producer.Position)
				p.hasExited = p.hasExited || e.IsLast
			case ledger.ResponseWrongPosition, ledger.ResponseInputEnded:
				p.hasPosition = false
			}
		}
	}})
}

// filterRecords is the stream's query.
func filterRecords(input []outputChunk) []outputChunk {
	return slices.DeleteFunc(slices.Clone(input), func(r outputChunk) bool { return r.To%3 == 1 })
}

// queueDriver is the driver of one lease. Like a driver with windows, it reads the input again from its checkpoint, but
// commits only the results beyond the last offsets. The offsets are a position in the input.
type queueDriver struct {
	queueCaller
	worker       *worker
	lease        *attempt
	lastCommit   *facts.CommittedOffsets // nil until the driver has asked for it
	position     model.Position          // the results of the input before this position are committed
	unfinished   []outputChunk           // the input after position that the driver has read
	hasReadAll   bool
	checkpointed model.Position // the content of the checkpoint with which the lease has ended
}

// runQueueDriver starts a driver from its lease's checkpoint.
func (k *worker) runQueueDriver(a *attempt) {
	d := &queueDriver{queueCaller: queueCaller{queueStream: a.def.queues}, worker: k, lease: a}
	d.driversByAttempt[a.attemptID()] = d
	if len(a.Inputs) > 0 {
		checkpoint, exists := k.w.store.readChunks(a.Inputs[0])
		if !exists {
			return // runScanBatch fails the attempt
		}
		d.position = d.driversByAttempt[checkpoint[0].AttemptID].checkpointed
	}
	d.tick()
}

func (d *queueDriver) tick() {
	if !slices.Contains(d.worker.attempts, d.lease) {
		return
	}
	d.worker.scheduleInProcess(d.drawPause()/2, d.tick)

	switch {
	case d.lastCommit == nil:
		d.call(queueCall{serve: func(l *leader, job *state.Job, _ *workpb.Output) func() {
			last := cmp.Or(l.ledger.State().LastCommit(job), &facts.CommittedOffsets{})
			return func() { d.lastCommit = last }
		}})
	case len(d.unfinished) > 0:
		d.commit()
	default:
		d.read(state.InputQueue, d.position, func(records []outputChunk, isLast bool) {
			d.unfinished = records
			d.hasReadAll = isLast
		})
	}
}

// committedPosition returns the position in the input that a commit's offsets contain. The commit may be nil.
func committedPosition(c *facts.CommittedOffsets) model.Position {
	return model.Position(parseUintOrZero(string(c.GetHead())))
}

// commit commits the results of the unfinished input, if there are any.
func (d *queueDriver) commit() {
	end := d.position + model.Position(len(d.unfinished))
	finish := func() {
		d.position = end
		d.unfinished = nil
	}
	replayed := min(max(committedPosition(d.lastCommit), d.position), end) - d.position
	results := filterRecords(d.unfinished[replayed:])
	if len(results) == 0 {
		finish()
		return
	}

	e := ledger.CommitRequested{Fence: d.lease.Fence, Range: d.lease.Range, Number: d.lastCommit.CommitNumber + 1}
	e.OffsetsHead = fmt.Append(nil, int64(end))
	d.call(queueCall{queue: state.ResultsQueue, records: results, serve: func(l *leader, _ *state.Job, data *workpb.Output) func() {
		e.Data = data
		response := l.dispatcher.HandleEvent(e)
		d.w.recordEvent(fmt.Sprint("commit ", response.Code, response.AlreadyExisted))
		return func() {
			if response.Code == ledger.ResponseOK {
				d.lastCommit = &facts.CommittedOffsets{CommitNumber: e.Number, Head: e.OffsetsHead}
				finish()
			}
		}
	}})
}

// checkpoint completes the outcome with which the driver's lease ends.
func (d *queueDriver) checkpoint(o *workpb.Outcome) {
	d.checkpointed = d.position
	o.CheckpointedInputBytes = int64(d.position)
	o.IsLast = d.hasReadAll && len(d.unfinished) == 0
}

// queueReader is the client that follows the results. It also retries the job whenever that has failed or was cancelled.
type queueReader struct {
	queueCaller
	confirmed  model.Position // the last token whose confirmation was acknowledged
	hasReadAll bool
}

func (r *queueReader) tick() {
	w := r.w
	job := w.checker.durableState.Job(r.jobID)
	saved := model.Position(len(r.savedResults))
	switch {
	case job == nil:
		w.checker.checkForgottenJobEnded(r.client)
		return
	case r.hasReadAll && r.confirmed == saved:
		r.isFinished = true
		return
	case job.Phase.HasEnded() && job.CanBeRetried() && !r.hasPendingRequest:
		r.hasPendingRequest = true
		r.retryJob(job)
	// The reader may read on without confirming, as it does after a crash between saving and confirming.
	case r.confirmed < saved && w.chance(0.3):
		r.call(queueCall{serve: func(l *leader, _ *state.Job, _ *workpb.Output) func() {
			l.dispatcher.HandleEvent(ledger.ResultsConfirmed{Job: r.jobID, Position: saved})
			return func() { r.confirmed = saved }
		}})
	case w.faultOccurs(0.1): // an old token must yield the same results again, or none
		r.read(state.ResultsQueue, model.Position(w.randInt(0, int(saved))), func([]outputChunk, bool) {})
	default:
		r.read(state.ResultsQueue, saved, func(records []outputChunk, isLast bool) {
			if w.faultOccurs(0.3) { // the reader crashes before it has saved everything
				records = records[:w.randInt(0, len(records))]
				isLast = false
			}
			r.savedResults = append(r.savedResults, records...)
			r.hasReadAll = isLast
		})
	}
	w.scheduleAfter(r.drawPause(), r.tick)
}
