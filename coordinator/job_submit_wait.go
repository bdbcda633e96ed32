package coordinator

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file handles a submission that waits for its job (SubmitJobRequest.wait):
//
//  1. The call takes a place among the watchers, and submits the job as usual.
//  2. submissionWait.begin registers the call with the leader and with the ledger.
//  3. When the job ends, the ledger decides whether the response contains the result (see ledger/job_held_results.go),
//     and answerWaitingSubmissions releases the call once the log has been written.
//  4. The call converts the result to a file, exactly as ReadResult does.
//
// A new job's submission waits for the log only in step 3, or when its time runs out. That entry follows the one that
// adds the job, and it is written after the call began, so it also proves that this coordinator leads.

// submissionWait is a call of SubmitJob that waits for its job.
type submissionWait struct {
	leader    *leader
	user, key string                // as in the ledger's event
	job       model.JobID           // 0 until the wait begins; only the event loop uses it
	answered  chan submissionAnswer // receives at most one answer, when that is durable
}

// submissionAnswer is the outcome of a submissionWait.
type submissionAnswer struct {
	id         model.JobID
	finishView func() *pb.Job    // returns the job's view; nil if the job is forgotten
	result     *facts.ResultHeld // nil if the client must call ReadResult
}

// SubmitJob adds a job. It replies once the job is durable or, if the request asks for that, once the job has ended.
func (s *jobService) SubmitJob(ctx context.Context, r *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
	if !canWaitForJob(r) || !admission.MayWaitForJob(ctx) {
		return s.submitJob(ctx, r, nil)
	}
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return nil, err
	}
	caller := admission.CallerName(ctx)
	if !l.watcherBudget.TryAcquire(caller, 1) {
		return nil, l.watcherBudget.ExhaustedError()
	}
	defer l.watcherBudget.Release(caller, 1)

	wait := &submissionWait{leader: l, answered: make(chan submissionAnswer, 1)}
	response, err := wait.submitAndAwait(ctx, s, r)
	if err != nil {
		// Unregister in the background, so that the client gets its error even if the inbox is full.
		s.c.goroutines.tryGo(func() { l.enqueueUncancellable(func() { wait.abandon() }) })
	}
	return response, err
}

// canWaitForJob reports whether a submission asks to wait for a job that can end without another call of its client.
func canWaitForJob(r *pb.SubmitJobRequest) bool {
	isUnordered := r.GetSpec().GetSink().GetUnordered() && jobspec.ResultGoesToClient(r.GetSpec().GetSink())
	isReadOnce := isUnordered || r.GetKeepFor() != nil && r.GetKeepFor().AsDuration() == 0
	return r.GetWait().AsDuration() > 0 && len(r.GetUploads()) == 0 && r.GetSpec().GetFollow() == nil && !isReadOnce
}

func (w *submissionWait) submitAndAwait(ctx context.Context, s *jobService, r *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
	l := w.leader
	healthyCtx := l.healthyPeriod.Load().ctx
	response, err := s.submitJob(ctx, r, w)
	if err != nil || response.GetJob().GetUploading() {
		return response, err
	}
	if response.Job != nil { // the job existed, or needed further steps, so the wait has not begun with the submission
		l.c.admissionGate.AuditWaitingSubmission(ctx, response.Job.GetId())
		id, err := l.idCodec.parse(response.Job.GetId())
		if err != nil {
			return nil, err
		}
		if err := l.enqueue(ctx, func() { w.begin(id) }); err != nil {
			return nil, toClientError(err)
		}
	}

	answer, err := w.awaitAnswer(ctx, healthyCtx, r.GetWait().AsDuration())
	if err != nil {
		return nil, err
	}
	return w.completeResponse(ctx, response, answer)
}

// begin registers the call, so that it is answered when the job has ended. It runs on the event loop.
func (w *submissionWait) begin(id model.JobID) {
	l := w.leader
	w.job = id
	l.waitingSubmissions[id] = append(l.waitingSubmissions[id], w)
	l.applyEvent(ledger.SubmissionWaitBegan{Job: id, User: w.user, Key: w.key})
}

// abandon unregisters the call. It returns false if the call is not registered, because its answer is on its way or
// because the wait never began. It runs on the event loop.
func (w *submissionWait) abandon() bool {
	l := w.leader
	if !slices.Contains(l.waitingSubmissions[w.job], w) {
		return false
	}
	// Stay registered during this step, because it first runs the timers that are due, which may end the job and answer.
	l.applyEvent(ledger.SubmissionWaitAbandoned{Job: w.job})

	waits := l.waitingSubmissions[w.job]
	i := slices.Index(waits, w)
	switch {
	case i < 0:
		return false
	case len(waits) == 1:
		delete(l.waitingSubmissions, w.job)
	default:
		l.waitingSubmissions[w.job] = slices.Delete(waits, i, i+1)
	}
	return true
}

// answerWaitingSubmissions carries out the ledger's order of that name.
func (l *leader) answerWaitingSubmissions(order ledger.AnswerWaitingSubmissions) {
	waits := l.waitingSubmissions[order.Job]
	delete(l.waitingSubmissions, order.Job)
	l.answerWhenDurable(order.Job, order.Result, waits...)
}

// answerWhenDurable sends the job's current state to some calls, once that state is durable.
func (l *leader) answerWhenDurable(id model.JobID, result *facts.ResultHeld, waits ...*submissionWait) {
	answer := submissionAnswer{id: id, result: result}
	if finishView, err := l.prepareJobViewWithAdvice(id); err == nil {
		answer.finishView = sync.OnceValue(finishView)
	}
	l.dispatcher.WhenDurable(func() {
		for _, w := range waits {
			w.answered <- answer
		}
	})
}

// awaitAnswer waits for the job's end. When the time is up, it asks for the job's current state instead.
func (w *submissionWait) awaitAnswer(ctx, healthyCtx context.Context, timeout time.Duration) (submissionAnswer, error) {
	l := w.leader
	timer := time.AfterFunc(timeout, func() {
		l.enqueueUncancellable(func() {
			if w.abandon() {
				l.answerWhenDurable(w.job, nil, w)
			}
		})
	})
	defer timer.Stop()
	return awaitReply(ctx, healthyCtx, l, w.answered)
}

// completeResponse adds an answer to the response that the submission has produced.
func (w *submissionWait) completeResponse(
	ctx context.Context, response *pb.SubmitJobResponse, answer submissionAnswer,
) (*pb.SubmitJobResponse, error) {
	l := w.leader
	switch {
	case answer.finishView != nil:
		response.Job = answer.finishView()
	case answer.result != nil && !response.Forgotten: // the job was forgotten during this call
		response.Job = &pb.Job{Id: l.idCodec.format(answer.id), User: w.user, Key: response.Job.GetKey(), State: pb.JobState_JOB_STATE_DONE}
		response.Forgotten = true
	case response.Job == nil: // the job was forgotten as soon as it ended
		return runOnEventLoopUnthrottled(ctx, l, func() (*pb.SubmitJobResponse, error) { return nil, l.jobNotFoundError(answer.id) })
	}
	if answer.result == nil {
		return response, nil
	}

	header, file, err := l.c.joinHeldResult(ctx, answer.result)
	if api.CodeOf(err) == api.Conflict { // the outputs can't be joined, and ReadResult will report that
		return response, nil
	}
	if err != nil {
		return nil, toClientError(err)
	}
	response.ResultHeader = header
	response.Result = file
	return response, nil
}

// joinHeldResult returns the header and the bytes that ReadResult would send for a held result.
func (c *Coordinator) joinHeldResult(ctx context.Context, result *facts.ResultHeld) (*pb.ResultHeader, []byte, error) {
	var file []byte
	writer := &resultFileWriter{chunks: resultChunkWriter{send: func(m proto.Message) error {
		file = append(file, m.(*pb.ReadResultResponse).GetData()...)
		return nil
	}}}
	header := &pb.ResultHeader{Format: result.Format, Columns: result.Columns}
	info := &resultInfo{ResultHeader: header, hasArrowFrames: result.HasArrowFrames, emptyResultFile: result.EmptyResult}
	if err := writer.writeHeader(info); err != nil {
		return nil, nil, err
	}

	buffer := c.newFrameBuffer(ctx)
	defer buffer.release()
	outputs := &workpb.Output{InlineData: result.Frames, BatchCount: result.OutputCount}
	if err := c.forEachFrame(ctx, outputs, &buffer, writer.writeFrame); err != nil {
		return nil, nil, err
	}
	if err := writer.endSegment(true); err != nil {
		return nil, nil, err
	}
	return header, file, nil
}
