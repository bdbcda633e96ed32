package coordinator

import (
	"context"
	"fmt"
	"strings"
	"time"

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

// A result consists of the outputs of a job's last stage, in source order. A kept result is read when the job is
// done. A read-once result is streamed while the job runs, and each part is deleted after it has been read. That
// deletion is delayed, so that a client can resume after a broken connection. An unordered result is a read-once
// result whose parts are sent as soon as they are done.

const (
	// maxBytesInFlight is an upper bound on the bytes that have been sent to a client but not yet read by it. It covers
	// gRPC's flow-control window, which grows to 16 MiB, plus a few messages.
	maxBytesInFlight = 24 << 20
	// maxPartsInFlight limits how many sent parts are kept so that a client can resume. If the parts are tiny, more
	// parts than this may be in flight, and the client then can't resume.
	maxPartsInFlight = 100_000
	// resumeGracePeriod is how long the last parts of a read-once result are kept after they were sent, so that the
	// client can still resume.
	resumeGracePeriod = time.Minute
	// maxPartsPerGroup is how many parts of a result a reader gets from the owner goroutine at a time. Sent parts are
	// also released in groups: a group ends after maxPartsPerGroup parts or about releaseGroupBytes bytes.
	maxPartsPerGroup  = 1_000
	releaseGroupBytes = 1 << 20
)

// resultWriter receives a result frame by frame. A nil frame ends an output.
type resultWriter interface {
	writeHeader(*resultInfo) error
	writeFrame(frame []byte) error
}

// resultInfo describes a result.
type resultInfo struct {
	*pb.ResultHeader
	version             uint64 // the job's RequiredFacts
	hasArrowFrames      bool   // the frames are Arrow messages
	hasParquetRowGroups bool   // the records are compressed pieces of a Parquet file
	emptyResultFile     []byte // the file to send if no batch has an output (Plan.empty_result)
}

// resultStream is one client's read of a result.
type resultStream struct {
	l      *leader
	jobID  model.JobID
	writer resultWriter

	allowsPartial bool // the client accepts an incomplete result
	isStaleRead   bool // this is a stale read, so it doesn't consume a read-once result
	// resultVersion is the job's RequiredFacts at the time when the client got its first header. It is nil until then.
	resultVersion *uint64
	// isPositionSet is true once the fields at and skip are set. Only the owner goroutine uses it.
	isPositionSet   bool
	nextPosition    model.Position // the end of the parts found so far
	outputsToSkip   int64          // the number of outputs that the client already has
	isHeaderSent    bool
	sentBytes       int64 // the total bytes of the frames sent
	sentParts       int64 // sentParts sent
	unreleasedMarks []deliveryMark
	buffer          frameBuffer

	resumeToken *workpb.ResumeToken
	unordered   *unorderedProgress // nil if the parts come in source order
}

// resultPart is a finished range of a result, together with its output.
type resultPart struct {
	*workpb.Output
	from, to model.Position
}

// resultSegment is the next piece of a result, as returned by resultStream.takeNextSegment.
type resultSegment struct {
	// failedJobView is set if the job failed or was cancelled, and so has no result. It returns the job's view.
	failedJobView  func() *pb.Job
	header         *resultInfo // set only in the first piece of the result
	consumesResult bool
	parts          []resultPart
	isLast         bool
}

// streamResult writes the result of a job to a resultWriter. It skips the outputs that the client already has, according
// to the resume token. For an unordered result, it also records the sent ranges in the token.
func (l *leader) streamResult(ctx context.Context, id model.JobID, token *workpb.ResumeToken, writer resultWriter, allowsPartial bool) error {
	if allowsStale(ctx) {
		secrets, err := l.loadSecretsByID(ctx, id)
		if err != nil {
			return err
		}
		writer = secretGuardWriter{writer, secrets}
	}
	r := &resultStream{l: l, jobID: id, writer: writer, isStaleRead: allowsStale(ctx), allowsPartial: allowsPartial, buffer: l.c.newFrameBuffer(ctx)}
	r.resumeToken = token
	r.resultVersion = r.resumeToken.Version
	r.outputsToSkip = r.resumeToken.OutputsRead
	return l.serveJobStream(ctx, id, l.readerBudget, r.run)
}

func (r *resultStream) run(ctx context.Context, sub *jobSubscriber) error {
	defer r.buffer.release()
	segment, err := callLoopWithJob(ctx, r.l, r.jobID, func(sj *state.Job) (resultSegment, error) {
		if err := r.l.checkResultReadable(sj); err != nil {
			return resultSegment{}, err
		}
		if r.isStaleRead && sj.Settings.VariablesForgotten {
			return resultSegment{}, errMayRevealSecret
		}
		return r.takeNextSegment()
	})
	for err == nil {
		if segment.failedJobView != nil {
			return jobOutcomeError(segment.failedJobView())
		}
		if err = r.sendSegment(ctx, segment); err != nil {
			return r.l.explainReadError(ctx, err, r.checkResultUnchanged)
		} else if segment.isLast {
			break
		}
		if len(segment.parts) == 0 {
			if err = sub.awaitJobChange(ctx); err != nil {
				break
			}
		}
		segment, err = callLoopUnthrottled(ctx, r.l, r.takeNextSegment)
	}
	return err
}

// takeNextSegment returns the next piece of the result. It runs in the owner goroutine.
func (r *resultStream) takeNextSegment() (resultSegment, error) {
	if err := r.checkResultUnchanged(); err != nil {
		return resultSegment{}, err
	}
	l := r.l
	sj := l.ledger.State().Job(r.jobID)
	if sj.Phase == state.PhaseFailed || sj.Phase == state.PhaseCancelled {
		view, err := l.prepareViewWithAdvice(r.jobID)
		return resultSegment{failedJobView: view}, err
	}
	stage := sj.ResultStage()
	done := sj.Phase == state.PhaseDone
	// A read-once result may have been sent in part by now, so this error replaces the end of its stream.
	if done && sj.IsResultIncomplete() && !r.allowsPartial {
		return resultSegment{}, rpc.Refusal(api.Conflict, note.ResultIncomplete.New("job", l.jobIDs.format(r.jobID), "reason", explainIncompleteResult(sj)))
	}
	if stage == nil || !done && !sj.Settings.ReadOnce {
		return resultSegment{}, nil
	}
	// Send nothing yet, because the last stage or the column types in the header may still change.
	if sj.MayReplan() || sj.MayRestartWithWiderTypes() && !sj.Settings.CanReread {
		return resultSegment{}, nil
	}
	if sj.MayLoseResult() {
		return resultSegment{}, nil
	}
	if err := r.initAndCheckPosition(sj); err != nil {
		return resultSegment{}, err
	}
	segment := resultSegment{consumesResult: sj.Settings.ReadOnce && !r.isStaleRead}
	if !r.isHeaderSent {
		segment.header = &resultInfo{
			ResultHeader:        &pb.ResultHeader{Format: sj.Plan.ResultFormat, Columns: protocol.PublicColumns(sj.Plan.ResultColumns)},
			version:             sj.RequiredFacts,
			hasArrowFrames:      sj.StagePlan(sj.ResultStageIndex()).Output == workpb.OutputKind_OUTPUT_KIND_ARROW,
			hasParquetRowGroups: sj.StagePlan(sj.ResultStageIndex()).Pieces,
			emptyResultFile:     sj.Plan.EmptyResult,
		}
	}
	if r.unordered != nil {
		var err error
		segment.parts, err = r.unordered.unsentParts(stage)
		segment.isLast = done && len(segment.parts) == 0
		return segment, err
	}
	list := stage.DoneRanges.List
	for i := stage.DoneRanges.FirstEndingAfter(r.nextPosition); i < len(list) && list[i].To <= stage.DonePrefixEnd && len(segment.parts) < maxPartsPerGroup; i++ {
		segment.parts = append(segment.parts, resultPart{list[i].Value, list[i].From, list[i].To})
		r.nextPosition = list[i].To
	}
	segment.isLast = done && r.nextPosition == stage.PositionCount
	return segment, nil
}

// initAndCheckPosition sets the position at which the read starts, and checks that the result still exists from that position on.
func (r *resultStream) initAndCheckPosition(sj *state.Job) error {
	if !r.isPositionSet {
		r.isPositionSet = true
		r.resultVersion = proto.Uint64(sj.RequiredFacts)
		r.outputsToSkip -= sj.ResultOutputsRead
		r.nextPosition = sj.ResultReadPosition
		if sj.DeliversUnordered(sj.ResultStageIndex()) {
			r.unordered = newUnorderedProgress(r.resumeToken)
			r.outputsToSkip = 0
			r.nextPosition = r.unordered.firstMissingFrom(0)
		}
	}
	if r.outputsToSkip < 0 || r.nextPosition < sj.ResultReadPosition {
		return rpc.Errorf(api.Conflict, "the result of job %s was read already, and can be read once; submit the job again", r.l.jobIDs.format(r.jobID))
	}
	return nil
}

// sendSegment writes a piece of the result, and reports the progress to the ledger.
func (r *resultStream) sendSegment(ctx context.Context, segment resultSegment) error {
	if segment.header != nil {
		r.isHeaderSent = true
		if err := r.writer.writeHeader(segment.header); err != nil {
			return err
		}
	}
	for _, p := range segment.parts {
		front, err := r.sendPart(ctx, p)
		if err != nil {
			return err
		}
		if segment.consumesResult {
			r.releaseDeliveredParts(front)
		}
	}
	if segment.consumesResult && len(segment.parts) > 0 {
		r.reportProgress(ledger.ResultSent{Job: r.jobID, To: r.nextPosition})
	}
	if segment.isLast && r.outputsToSkip > 0 {
		return rpc.Errorf(api.Conflict, "the resume position is %d outputs past the end of the result; read it again from its beginning", r.outputsToSkip)
	}
	if segment.isLast && segment.consumesResult {
		l := r.l
		all := ledger.ResultConsumed{Job: r.jobID, To: r.nextPosition}
		time.AfterFunc(resumeGracePeriod, func() { l.enqueueUncancellable(func() { l.releaseRemainingParts(all) }) })
	}
	return nil
}

// sendPart writes a part, and returns the position up to which all parts are written.
func (r *resultStream) sendPart(ctx context.Context, p resultPart) (model.Position, error) {
	if r.unordered == nil {
		return p.to, r.sendPartOutputs(ctx, p, func() {})
	}
	err := r.sendUnorderedPart(ctx, p)
	r.nextPosition = r.unordered.firstMissingFrom(0)
	return r.nextPosition, err
}

// sendPartOutputs writes those outputs of a part that the client doesn't have yet. For each output, it calls the given
// callback just before it writes the end of the output.
func (r *resultStream) sendPartOutputs(ctx context.Context, p resultPart, beforeOutputEnd func()) error {
	if r.outputsToSkip >= p.GetBatchCount() {
		r.outputsToSkip -= p.GetBatchCount()
		return nil
	}
	return r.l.c.forEachFrame(ctx, p.Output, &r.buffer, func(frame []byte) error {
		if r.outputsToSkip > 0 {
			if frame == nil {
				r.outputsToSkip--
			}
			return nil
		}
		r.sentBytes += int64(len(frame))
		if frame == nil {
			beforeOutputEnd()
		}
		return r.writer.writeFrame(frame)
	})
}

// checkResultReadable returns an error if a job has no result that a client can read.
func (l *leader) checkResultReadable(sj *state.Job) error {
	switch {
	case sj.PlanOnly:
		return rpc.Errorf(api.Conflict, "job %s was only planned: it has no result", l.jobIDs.format(sj.ID))
	case wire.HasExternalOutput(sj.EncodedSpec):
		if to := wire.DecodeSpec(sj.EncodedSpec).GetSink(); to.GetFiles() == nil {
			return rpc.Errorf(api.Conflict, "the result of job %s goes to %s; read it there", l.jobIDs.format(sj.ID), jobspec.Destination(to))
		}
		return rpc.Errorf(api.Conflict, "the result of job %s goes to files in %s; read them there", l.jobIDs.format(sj.ID), wire.DecodeSpec(sj.EncodedSpec).GetSink().GetFiles().GetFolder())
	}
	return nil
}

// checkResultUnchanged returns an error if the result has been deleted or replaced since the client began to read it. It runs in
// the owner goroutine.
func (r *resultStream) checkResultUnchanged() error {
	switch sj := r.l.ledger.State().Job(r.jobID); {
	case sj == nil:
		return r.l.jobNotFoundError(r.jobID)
	case r.resultVersion == nil || *r.resultVersion == sj.RequiredFacts:
		return nil
	// A job with a read-once result can't be retried, so it must have been restarted.
	case sj.Settings.ReadOnce:
		return rpc.Restarted(r.l.jobIDs.format(r.jobID))
	}
	return rpc.Errorf(api.Conflict, "a retry of dead letters changed the result of job %s while you were reading it; read it again", r.l.jobIDs.format(r.jobID))
}

// explainIncompleteResult says what the result of an incomplete job lacks.
func explainIncompleteResult(sj *state.Job) string {
	var reasons []string
	if failed := sj.BadRecordCount(); failed > 0 {
		var items int64
		for _, stage := range sj.Stages {
			if stage != nil && stage.AllRoundTotals().Counters.GetRecordsSkipped() > 0 {
				items += stage.AllRoundTotals().Counters.GetRecordsIn()
			}
		}
		reasons = append(reasons, fmt.Sprintf("%s failed, out of %d", placement.FormatCount(int(failed), "item", "items"), max(items, failed)))
	}
	if sj.HasSkippedInput() {
		reasons = append(reasons, "the job has skipped input that needs your decision (see its notes)")
	}
	return strings.Join(reasons, ", and ")
}

// jobOutcomeError returns the error that a client gets when it reads the result of a failed or cancelled job. It returns
// nil for other jobs.
func jobOutcomeError(view *pb.Job) error {
	switch view.GetState() {
	case pb.JobState_JOB_STATE_FAILED:
		return &api.Error{Code: api.Failed, Message: view.GetFailure().GetMessage(), Failure: view.GetFailure()}
	case pb.JobState_JOB_STATE_CANCELLED:
		return rpc.Errorf(api.Cancelled, "job %s was cancelled", view.GetId())
	}
	return nil
}
