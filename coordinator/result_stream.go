package coordinator

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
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
//   - A kept result is read when the job is done, in source order, and can be read again.
//   - A read-once result is streamed while the job runs, and is deleted as it is read (see result_release.go).
//   - An unordered result is a read-once result whose parts are sent as soon as they are done (see
//     result_unordered.go).
//
// An output is what one batch has produced, and is stored as a sequence of frames. A part is a finished range of the
// stage, whose stored object may contain the outputs of several batches. A segment is a list of parts. resultStream.run
// alternates between two steps, so that the event loop never waits for the store or for a client:
//
//  1. takeNextSegment runs on the event loop, and lists the parts that are ready.
//  2. sendSegment runs in the stream's goroutine. It reads the frames of these parts, and passes them to a
//     resultWriter.
//
// If no part is ready, run waits until the job changes. A client whose connection breaks can continue with a resume
// token, which counts the outputs that it has received.

// maxPartsPerGroup is the maximum number of parts in a segment, and in a group of parts that are released together.
const maxPartsPerGroup = 1_000

// resultWriter receives a result frame by frame. A nil frame ends an output.
type resultWriter interface {
	writeHeader(*resultInfo) error
	writeFrame(frame []byte) error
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
	writer resultWriter

	allowsPartialResult bool // the client accepts an incomplete result
	isStaleRead         bool // such a read doesn't consume a read-once result
	// jobVersionAtStart is the job's FactCountAtLastReset at the time when the client got its first header. It is nil
	// until then.
	jobVersionAtStart *uint64
	// isStartPositionSet is true once nextPosition and outputsToSkipOnResume refer to the result as it is now stored.
	// Only the event loop uses it.
	isStartPositionSet    bool
	nextPosition          model.Position // the end of the parts found so far
	outputsToSkipOnResume int64          // the number of outputs that the client already has
	isHeaderSent          bool
	sentBytes             int64 // the total bytes of the frames sent
	sentParts             int64 // the number of parts sent, if the read consumes the result
	unreleasedMarks       []deliveryMark
	buffer                frameBuffer

	resumeToken       *workpb.ResumeToken
	unorderedProgress *unorderedReadProgress // nil if the parts come in source order
}

// resultPart is a finished range of a result, together with its output.
type resultPart struct {
	*workpb.Output
	from, to model.Position
}

// resultSegment is what a resultStream sends next. It is empty if nothing is ready yet.
type resultSegment struct {
	// failedJobView is set if the job failed or was cancelled, and so has no result. It returns the job's view.
	failedJobView          func() *pb.Job
	header                 *resultInfo // set only in the first segment
	releasesPartsAfterSend bool        // the parts are released after they were sent
	parts                  []resultPart
	isLast                 bool
}

// streamResult writes the result of a job to a resultWriter. It skips the outputs that the client already has,
// according to the resume token. For an unordered result, it also records the sent ranges in the token.
func (l *leader) streamResult(
	ctx context.Context, id model.JobID, token *workpb.ResumeToken, writer resultWriter, allowsPartial bool,
) error {
	if allowsStaleReads(ctx) {
		secrets, err := l.loadSecretsByID(ctx, id)
		if err != nil {
			return err
		}
		writer = secretRejectingWriter{resultWriter: writer, secrets: secrets}
	}

	r := &resultStream{
		l:                     l,
		jobID:                 id,
		writer:                writer,
		allowsPartialResult:   allowsPartial,
		isStaleRead:           allowsStaleReads(ctx),
		jobVersionAtStart:     token.Version,
		outputsToSkipOnResume: token.OutputsRead,
		buffer:                l.c.newFrameBuffer(ctx),
		resumeToken:           token,
	}
	return l.serveJobStream(ctx, id, l.readerBudget, r.run)
}

// run sends segments until the result ends, the job fails or the client disconnects.
func (r *resultStream) run(ctx context.Context, sub *jobSubscriber) error {
	defer r.buffer.release()

	segment, err := runOnEventLoopWithJob(ctx, r.l, r.jobID, func(job *state.Job) (resultSegment, error) {
		if err := r.l.checkResultReadable(job); err != nil {
			return resultSegment{}, err
		}
		if r.isStaleRead && job.Settings.VariablesForgotten {
			return resultSegment{}, errMayRevealSecret
		}
		return r.takeNextSegment()
	})
	if err != nil {
		return err
	}

	for {
		if segment.failedJobView != nil {
			return failedJobError(segment.failedJobView())
		}
		if err := r.sendSegment(ctx, segment); err != nil {
			return r.l.explainReadError(ctx, err, r.checkResultUnchanged)
		}
		if segment.isLast {
			return nil
		}

		if len(segment.parts) == 0 {
			if err := sub.awaitJobChange(ctx); err != nil {
				return err
			}
		}
		segment, err = runOnEventLoopUnthrottled(ctx, r.l, r.takeNextSegment)
		if err != nil {
			return err
		}
	}
}

// takeNextSegment returns the parts that are ready to be sent, and advances the read past them. It runs on the event
// loop.
func (r *resultStream) takeNextSegment() (resultSegment, error) {
	if err := r.checkResultUnchanged(); err != nil {
		return resultSegment{}, err
	}
	job := r.l.ledger.State().Job(r.jobID)
	if job.Phase == state.PhaseFailed || job.Phase == state.PhaseCancelled {
		view, err := r.l.prepareJobViewWithAdvice(r.jobID)
		return resultSegment{failedJobView: view}, err
	}
	isDone := job.Phase == state.PhaseDone
	// A read-once result may have been sent in part by now, so this error replaces the end of its stream.
	if isDone && job.IsResultIncomplete() && !r.allowsPartialResult {
		refusal := note.ResultIncomplete.New("job", r.l.idCodec.format(r.jobID), "reason", explainIncompleteResult(job))
		return resultSegment{}, rpc.ErrorFromNote(api.Conflict, refusal)
	}
	if !isResultReadyToSend(job) {
		return resultSegment{}, nil
	}

	if err := r.initAndCheckReadPosition(job); err != nil {
		return resultSegment{}, err
	}
	segment := resultSegment{releasesPartsAfterSend: job.Settings.ReadOnce && !r.isStaleRead}
	if !r.isHeaderSent {
		segment.header = newResultInfo(job)
	}

	stage := job.ResultStage()
	if r.unorderedProgress != nil {
		var err error
		segment.parts, err = r.unorderedProgress.unsentParts(stage)
		segment.isLast = isDone && len(segment.parts) == 0
		return segment, err
	}

	// In source order, a part can be sent only if all parts before it are done too.
	for _, span := range stage.DoneRanges.List[stage.DoneRanges.FirstEndingAfter(r.nextPosition):] {
		if span.To > stage.DonePrefixEnd || len(segment.parts) == maxPartsPerGroup {
			break
		}
		segment.parts = append(segment.parts, resultPart{Output: span.Value, from: span.From, to: span.To})
		r.nextPosition = span.To
	}
	segment.isLast = isDone && r.nextPosition == stage.PositionCount
	return segment, nil
}

// isResultReadyToSend reports whether a client may receive the finished parts of a job's result.
func isResultReadyToSend(job *state.Job) bool {
	switch {
	case job.ResultStage() == nil:
		return false
	case job.Phase != state.PhaseDone && !job.Settings.ReadOnce: // a kept result is sent only when the job is done
		return false
	case job.MayReplan(): // the last stage may still change
		return false
	case job.MayRestartWithWiderTypes() && !job.Settings.CanReread: // the header's column types may still change
		return false
	}
	return !job.MayRestartOnShuffleLoss()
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

// initAndCheckReadPosition sets the position at which the read starts, and checks that the result still exists from
// that position on.
func (r *resultStream) initAndCheckReadPosition(job *state.Job) error {
	if !r.isStartPositionSet {
		r.isStartPositionSet = true
		r.jobVersionAtStart = proto.Uint64(job.FactCountAtLastReset)
		// The token counts outputs from the result's beginning, but the read starts after those that were released.
		r.outputsToSkipOnResume -= job.ResultOutputsRead
		r.nextPosition = job.ResultReadPosition
		if job.DeliversOutputsUnordered(job.ResultStageIndex()) {
			r.unorderedProgress = newUnorderedReadProgress(r.resumeToken)
			r.outputsToSkipOnResume = 0
			r.nextPosition = r.unorderedProgress.firstUnreceivedPosition(0)
		}
	}

	if r.outputsToSkipOnResume < 0 || r.nextPosition < job.ResultReadPosition {
		return rpc.Errorf(api.Conflict, "the result of job %s was read already, and can be read once; submit the job again", r.l.idCodec.format(r.jobID))
	}
	return nil
}

// sendSegment writes a segment, and reports the progress to the ledger.
func (r *resultStream) sendSegment(ctx context.Context, segment resultSegment) error {
	if segment.header != nil {
		r.isHeaderSent = true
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
		r.reportProgress(ledger.ResultSent{Job: r.jobID, To: r.nextPosition})
	}

	if !segment.isLast {
		return nil
	}
	if r.outputsToSkipOnResume > 0 {
		return rpc.Errorf(api.Conflict, "the resume position is %d outputs past the end of the result; read it again from its beginning", r.outputsToSkipOnResume)
	}
	if segment.releasesPartsAfterSend {
		r.scheduleReleaseOfLastParts()
	}
	return nil
}

// sendPart writes a part, and returns the position up to which all parts are written.
func (r *resultStream) sendPart(ctx context.Context, p resultPart) (model.Position, error) {
	if r.unorderedProgress == nil {
		return p.to, r.sendPartOutputs(ctx, p, func() {})
	}
	err := r.sendUnorderedPart(ctx, p)
	r.nextPosition = r.unorderedProgress.firstUnreceivedPosition(0)
	return r.nextPosition, err
}

// sendPartOutputs writes those outputs of a part that the client doesn't have yet. For each output, it calls
// beforeOutputEnd just before it writes the end of the output.
func (r *resultStream) sendPartOutputs(ctx context.Context, p resultPart, beforeOutputEnd func()) error {
	if r.outputsToSkipOnResume >= p.GetBatchCount() {
		r.outputsToSkipOnResume -= p.GetBatchCount()
		return nil
	}

	return r.l.c.forEachFrame(ctx, p.Output, &r.buffer, func(frame []byte) error {
		isOutputEnd := frame == nil
		if r.outputsToSkipOnResume > 0 {
			if isOutputEnd {
				r.outputsToSkipOnResume--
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
	return rpc.Errorf(api.Conflict, "a retry of dead letters changed the result of job %s while you were reading it; read it again", r.l.idCodec.format(r.jobID))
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
		reasons = append(reasons, fmt.Sprintf("%s failed, out of %d", placement.FormatCount(int(failed), "item", "items"), max(items, failed)))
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
