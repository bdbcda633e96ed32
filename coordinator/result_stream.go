package coordinator

import (
	"context"
	"fmt"
	"strings"

	"github.com/dustin/go-humanize/english"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file sends a job's result to a client. The result consists of the outputs of the job's last stage. There are
// three kinds of result:
//
//   - A kept result is read in source order, and can be read again. It is sent when the job is done, or, if the client
//     follows the job, while the job runs.
//   - A read-once result is streamed while the job runs, and is deleted as it is read (see result_release.go).
//   - An unordered result is a read-once result whose parts are sent as soon as they are done (see
//     result_unordered.go).
//
// An output is what one batch has produced, and is stored as a sequence of frames. A part is a finished range of the
// stage, whose stored object may contain the outputs of several batches. A segment is a list of parts. resultStream.run
// alternates between two steps, so that the event loop never waits for the store or for a client:
//
//  1. takeNextSegment runs on the event loop, and lists the parts that are ready.
//  2. sendSegment runs in the stream's goroutine. During the call's turn (see job_reader.go), it reads the frames of
//     these parts, and passes them to a resultWriter.
//
// If no part is ready, run waits until the job changes. A client whose connection breaks can continue with a resume
// token, which counts the outputs that it has received.

// maxPartsPerGroup is the maximum number of parts in a segment, and in a group of parts that are released together.
const maxPartsPerGroup = 1_000

// resultWriter receives a result frame by frame. A nil frame ends an output.
type resultWriter interface {
	writeHeader(*resultInfo) error
	writeFrame(frame []byte) error
	// endSegment is called after each segment, at the end of an output. The read may then wait for a long time.
	endSegment(isLast bool) error
}

type resultInfo struct {
	*pb.ResultHeader
	jobVersion          uint64 // the job's FactCountAtLastReset
	hasArrowFrames      bool   // the frames are Arrow messages
	hasParquetRowGroups bool   // the records are compressed row groups of a Parquet file
	emptyResultFile     []byte // the file to send if no batch has an output (Plan.empty_result)
}

// resultStream is one client's read of a result.
type resultStream struct {
	l      *leader
	jobID  model.JobID
	reader *jobReader
	writer resultWriter

	allowsPartialResult bool // the client accepts an incomplete result
	followsJob          bool // the client accepts parts of a kept result before the job is done
	isStaleRead         bool // such a read doesn't consume a read-once result
	// jobVersionAtStart is the job's FactCountAtLastReset at the time when the client got its first header. It is nil
	// until then.
	jobVersionAtStart *uint64
	cursor            *state.ResultCursor // nil until the first segment, which has the header
	sentBytes         int64               // the total bytes of the frames sent
	sentParts         int64               // the number of parts sent, if the read consumes the result
	unreleasedMarks   []deliveryMark

	// resumeToken says which outputs the client has. For an unordered result, the stream records the sent ranges in it.
	resumeToken       *workpb.ResumeToken
	unorderedProgress *unorderedReadProgress // nil if the parts come in source order
}

// resultSegment is what a resultStream sends next. It is empty if nothing is ready yet.
type resultSegment struct {
	jobVersion uint64 // the job's FactCountAtLastReset
	// failedJobView is set if the job failed or was cancelled, and nothing is left to send. It returns the job's view.
	failedJobView          func() *pb.Job
	header                 *resultInfo // set only in the first segment
	releasesPartsAfterSend bool        // the parts are released after they were sent
	parts                  []state.ResultPart
	isLast                 bool
	awaitsJobEnd           bool // nothing will be ready before the job ends
}

// run sends segments until the result ends, the job fails or the client disconnects.
func (r *resultStream) run(ctx context.Context) error {
	// A user who may only look at the job must not make its owner lose the result.
	var countsAsRead bool
	segment, err := runOnEventLoopWithJob(ctx, r.l, r.jobID, func(job *state.Job) (resultSegment, error) {
		if err := r.l.checkResultReadable(job); err != nil {
			return resultSegment{}, err
		}
		if r.isStaleRead && job.Settings.VariablesForgotten {
			return resultSegment{}, errMayRevealSecret
		}
		countsAsRead = r.l.isCallerAllowed(ctx, job, actionModify)
		return r.takeNextSegment()
	})
	if err != nil {
		return err
	}

	for segment.failedJobView == nil {
		if err := r.sendSegmentOrWait(ctx, segment); err != nil {
			return err
		}
		if segment.isLast {
			break
		}
		segment, err = runOnEventLoopUnthrottled(ctx, r.l, r.takeNextSegment)
		if err != nil {
			return err
		}
	}

	if countsAsRead {
		r.reader.outcomeSentAtVersion.Store(&segment.jobVersion)
	}
	if segment.failedJobView != nil {
		return failedJobError(segment.failedJobView())
	}
	return nil
}

// sendSegmentOrWait sends a segment. If the segment is empty, it waits until the next one may have something to send.
func (r *resultStream) sendSegmentOrWait(ctx context.Context, segment resultSegment) error {
	switch {
	case segment.awaitsJobEnd:
		return awaitSignal(ctx, r.reader.jobEnded)
	case segment.header == nil && len(segment.parts) == 0 && !segment.isLast:
		return awaitSignal(ctx, r.reader.jobChanged)
	}
	if err := r.reader.takeTurn(ctx, func() error { return r.sendSegment(ctx, segment) }); err != nil {
		return r.l.explainReadError(ctx, err, r.checkResultUnchanged)
	}
	return nil
}

// takeNextSegment returns the parts that are ready to be sent, and advances the read past them. It runs on the event
// loop.
func (r *resultStream) takeNextSegment() (segment resultSegment, err error) {
	if err := r.checkResultUnchanged(); err != nil {
		return resultSegment{}, err
	}
	job := r.l.ledger.State().Job(r.jobID)
	// The result may have been sent in part by now, and then this error replaces the end of its stream.
	if err := r.l.checkResultComplete(job, r.allowsPartialResult); err != nil {
		return resultSegment{}, err
	}

	if job.CanSendResult(r.followsJob) {
		segment, err = r.takeReadyParts(job)
		if err != nil {
			return resultSegment{}, err
		}
	}
	segment.jobVersion = job.FactCountAtLastReset
	segment.awaitsJobEnd = !job.Phase.HasEnded() && !job.Settings.ReadOnce && !r.followsJob
	if hasFailed := job.Phase.HasEnded() && job.Phase != state.PhaseDone; hasFailed && len(segment.parts) == 0 {
		segment.failedJobView, err = r.l.prepareJobViewWithAdvice(r.jobID)
	}
	return segment, err
}

// takeReadyParts is the part of takeNextSegment for a job whose result can be sent.
func (r *resultStream) takeReadyParts(job *state.Job) (segment resultSegment, err error) {
	segment.releasesPartsAfterSend = job.Settings.ReadOnce && !r.isStaleRead
	if r.cursor == nil {
		r.setStartPosition(job)
		segment.header = newResultInfo(job)
	}
	if r.cursor.OutputsToSkip < 0 || r.cursor.Position < job.ResultReadPosition {
		return segment, rpc.Errorf(api.Conflict, "the result of job %s was read already, and can be read once; submit the job again", r.l.idCodec.format(r.jobID))
	}

	stage := job.ResultStage()
	isDone := job.Phase == state.PhaseDone
	if r.unorderedProgress != nil {
		segment.parts, err = r.unorderedProgress.unsentParts(stage)
		segment.isLast = isDone && len(segment.parts) == 0
		return segment, err
	}
	segment.parts = r.cursor.TakeParts(stage, maxPartsPerGroup)
	segment.isLast = isDone && r.cursor.Position == stage.PositionCount
	return segment, nil
}

func newResultInfo(job *state.Job) *resultInfo {
	stagePlan := job.StagePlan(job.ResultStageIndex())
	return &resultInfo{
		ResultHeader:        &pb.ResultHeader{Format: job.Plan.ResultFormat, Columns: protocol.ToPublicColumns(job.Plan.ResultColumns)},
		jobVersion:          job.FactCountAtLastReset,
		hasArrowFrames:      stagePlan.Output == workpb.OutputKind_OUTPUT_KIND_ARROW,
		hasParquetRowGroups: stagePlan.Pieces,
		emptyResultFile:     job.Plan.EmptyResult,
	}
}

// setStartPosition converts the client's resume token to a position in the result as it is now stored.
func (r *resultStream) setStartPosition(job *state.Job) {
	r.jobVersionAtStart = proto.Uint64(job.FactCountAtLastReset)
	if job.DeliversOutputsUnordered(job.ResultStageIndex()) {
		r.unorderedProgress = newUnorderedReadProgress(r.resumeToken)
		r.cursor = &state.ResultCursor{Position: r.unorderedProgress.firstUnreceivedPosition(0)}
		return
	}
	r.cursor = new(job.NewResultCursor(r.resumeToken.OutputsRead))
}

// sendSegment writes a segment, and reports the progress to the ledger.
func (r *resultStream) sendSegment(ctx context.Context, segment resultSegment) error {
	if segment.header != nil {
		if err := r.writer.writeHeader(segment.header); err != nil {
			return err
		}
	}

	for _, part := range segment.parts {
		sentUpTo, err := r.sendPart(ctx, part)
		if err != nil {
			return err
		}
		if segment.releasesPartsAfterSend {
			r.releaseDeliveredParts(sentUpTo)
		}
	}
	if segment.releasesPartsAfterSend && len(segment.parts) > 0 {
		r.reportProgress(ledger.ResultSent{Job: r.jobID, To: r.cursor.Position})
	}

	if !segment.isLast {
		return r.writer.endSegment(false)
	}
	if r.cursor.OutputsToSkip > 0 {
		return rpc.Errorf(api.Conflict, "the resume position is %d outputs past the end of the result; read it again from its beginning", r.cursor.OutputsToSkip)
	}
	if segment.releasesPartsAfterSend {
		r.scheduleReleaseOfLastParts()
	}
	return r.writer.endSegment(true)
}

// sendPart writes a part, and returns the position up to which all parts are written.
func (r *resultStream) sendPart(ctx context.Context, p state.ResultPart) (model.Position, error) {
	if r.unorderedProgress == nil {
		return p.To, r.sendPartOutputs(ctx, p, func() {})
	}
	err := r.sendUnorderedPart(ctx, p)
	r.cursor.Position = r.unorderedProgress.firstUnreceivedPosition(0)
	return r.cursor.Position, err
}

// sendPartOutputs writes those outputs of a part that the client doesn't have yet. For each output, it calls
// beforeOutputEnd just before it writes the end of the output.
func (r *resultStream) sendPartOutputs(ctx context.Context, p state.ResultPart, beforeOutputEnd func()) error {
	if p.OutputsToSkip >= p.GetBatchCount() {
		return nil
	}

	return r.l.c.forEachFrame(ctx, p.Output, &r.reader.buffer, func(frame []byte) error {
		isOutputEnd := frame == nil
		if p.OutputsToSkip > 0 {
			if isOutputEnd {
				p.OutputsToSkip--
			}
			return nil
		}

		r.sentBytes += int64(len(frame))
		if isOutputEnd {
			beforeOutputEnd()
		}
		return r.writer.writeFrame(frame)
	})
}

// checkResultReadable returns an error if a job has no result that a client can read.
func (l *leader) checkResultReadable(job *state.Job) error {
	if job.PlanOnly {
		return rpc.Errorf(api.Conflict, "job %s was only planned: it has no result", l.idCodec.format(job.ID))
	}
	if !wire.HasExternalOutput(job.EncodedSpec) {
		return nil
	}

	sink := wire.DecodeSpec(job.EncodedSpec).GetSink()
	if files := sink.GetFiles(); files != nil {
		return rpc.Errorf(api.Conflict, "the result of job %s goes to files in %s; read them there", l.idCodec.format(job.ID), files.GetFolder())
	}
	return rpc.Errorf(api.Conflict, "the result of job %s goes to %s; read it there", l.idCodec.format(job.ID), jobspec.OutputDisplayName(sink))
}

// checkResultUnchanged returns an error if the result has been deleted or replaced since the client began to read it.
// It runs on the event loop.
func (r *resultStream) checkResultUnchanged() error {
	switch job := r.l.ledger.State().Job(r.jobID); {
	case job == nil:
		return r.l.jobNotFoundError(r.jobID)
	case r.jobVersionAtStart == nil || *r.jobVersionAtStart == job.FactCountAtLastReset:
		return nil
	// A job with a read-once result can't be retried, so it must have been restarted.
	case job.Settings.ReadOnce:
		return rpc.JobRestartedError(r.l.idCodec.format(r.jobID))
	}
	return rpc.Errorf(api.Conflict, "a retry changed the result of job %s while you were reading it; read it again", r.l.idCodec.format(r.jobID))
}

// checkResultComplete returns an error if a job is done, but its result lacks more than its user or its reader allows.
func (l *leader) checkResultComplete(job *state.Job, allowsPartial bool) error {
	if job.Phase != state.PhaseDone || !job.IsResultIncomplete() || allowsPartial {
		return nil
	}
	return rpc.ErrorFromNote(api.Conflict, note.ResultIncomplete.New("job", l.idCodec.format(job.ID), "reason", explainIncompleteResult(job)))
}

// explainIncompleteResult says what the result of an incomplete job lacks.
func explainIncompleteResult(job *state.Job) string {
	var reasons []string
	if failed := job.BadRecordCount(); failed > 0 {
		var items int64
		for _, stage := range job.Stages {
			if stage != nil && stage.CumulativeTotals().Counters.GetRecordsSkipped() > 0 {
				items += stage.CumulativeTotals().Counters.GetRecordsIn()
			}
		}
		reasons = append(reasons, fmt.Sprintf("%s failed, out of %d", english.Plural(int(failed), "item", "items"), max(items, failed)))
	}
	if job.HasSkippedInput() {
		reasons = append(reasons, "the job has skipped input that needs your decision (see its notes)")
	}
	return strings.Join(reasons, ", and ")
}

// failedJobError returns the error that a client gets when it reads the result of a failed or cancelled job. It
// returns nil for other jobs.
func failedJobError(view *pb.Job) error {
	switch view.GetState() {
	case pb.JobState_JOB_STATE_FAILED:
		return &api.Error{Code: api.Failed, Message: view.GetFailure().GetMessage(), Failure: view.GetFailure()}
	case pb.JobState_JOB_STATE_CANCELLED:
		return rpc.Errorf(api.Cancelled, "job %s was cancelled", view.GetId())
	}
	return nil
}
