package coordinator

import (
	"context"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file sends a stream's results to a client, and deletes those that the client confirms. It is simpler than
// result_stream.go, which serves finite jobs: commits are sent unchanged, and nothing that was sent can change, so a
// token is just a position in the queue.

// resultFollower is one client's read of a stream's results.
type resultFollower struct {
	l       *leader
	jobID   model.JobID
	request *pb.ReadResultRequest
	reader  *jobReader
	cursor  queueCursor

	hasPosition    bool // false until a read without a token has found the first unconfirmed commit
	isInsideCommit bool
	hasSentHeader  bool
}

// followerStep is what a resultFollower does next. If all fields are zero, it waits for the job to change.
type followerStep struct {
	header  *pb.ResultHeader
	entries []state.OutputSpan
	// finalError is set if the job has ended and everything is sent. It returns the call's error, or nil.
	finalError func() error
}

// followStreamResults sends a stream's commits as they become durable, until the job ends.
func (l *leader) followStreamResults(ctx context.Context, id model.JobID, r *pb.ReadResultRequest, reader *jobReader) error {
	if r.GetAllowStale() {
		return rpc.InvalidFieldf("allow_stale", "a stream's results can't be previewed: read them without allow_stale")
	}
	token, err := l.decodeStreamToken(r.GetResumeToken(), id)
	if err != nil {
		return err
	}
	f := &resultFollower{
		l: l, jobID: id, request: r, reader: reader,
		cursor:      queueCursor{c: l.c, buffer: &reader.buffer, position: model.Position(token.StreamPosition)},
		hasPosition: len(r.GetResumeToken()) > 0, isInsideCommit: token.IsInsideCommit,
	}

	_, err = runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (any, error) { return nil, l.checkResultReadable(job) })
	if err != nil {
		return err
	}
	for {
		step, err := runOnEventLoopUnthrottled(ctx, l, f.nextStep)
		switch {
		case err != nil:
			return err
		case step.finalError != nil:
			return step.finalError()
		case step.header == nil && len(step.entries) == 0:
			if err := awaitSignal(ctx, reader.jobChanged); err != nil {
				return err
			}
		default:
			if err := reader.takeTurn(ctx, func() error { return f.send(ctx, step) }); err != nil {
				return l.explainReadError(ctx, err, f.checkPosition)
			}
		}
	}
}

// nextStep runs on the event loop.
func (f *resultFollower) nextStep() (step followerStep, err error) {
	job := f.l.ledger.State().Job(f.jobID)
	if job != nil && !f.hasPosition {
		f.cursor.position = job.StreamResults.Start
		f.hasPosition = true
	}
	if err := f.checkPosition(); err != nil {
		return step, err
	}

	step.entries = job.StreamResults.EntriesFrom(f.cursor.position, maxPartsPerGroup)
	if !f.hasSentHeader && (job.Plan != nil || len(step.entries) > 0) {
		step.header = &pb.ResultHeader{Format: job.Plan.GetResultFormat(), Columns: protocol.ToPublicColumns(job.Plan.GetResultColumns())}
	}
	if step.header != nil || len(step.entries) > 0 || !job.Phase.HasEnded() {
		return step, nil
	}

	if job.Phase == state.PhaseDone {
		refusal := f.l.checkResultComplete(job, f.request.GetAllowPartial())
		step.finalError = func() error { return refusal }
		return step, nil
	}
	view, err := f.l.prepareJobViewWithAdvice(f.jobID)
	step.finalError = func() error { return failedJobError(view()) }
	return step, err
}

// checkPosition returns an error unless the job still has its results from the cursor on. It runs on the event loop.
func (f *resultFollower) checkPosition() error {
	switch job := f.l.ledger.State().Job(f.jobID); {
	case job == nil:
		return f.l.jobNotFoundError(f.jobID)
	case f.cursor.position > job.StreamResults.End:
		return errInvalidResumeToken
	case f.cursor.position < job.StreamResults.Start:
		return rpc.Errorf(api.Conflict, "the next results of job %s are deleted, because a later token was confirmed: "+
			"check that no other client confirms them, and read without a token to get those that remain", f.request.GetId())
	}
	return nil
}

func (f *resultFollower) send(ctx context.Context, step followerStep) error {
	if step.header != nil {
		f.hasSentHeader = true
		if err := f.reader.send(&pb.ReadResultResponse{Header: step.header, ResumeToken: f.token()}); err != nil {
			return err
		}
	}
	return f.cursor.sendEntries(ctx, step.entries, func(chunk []byte, isLast bool) error {
		f.isInsideCommit = !isLast
		return f.reader.send(&pb.ReadResultResponse{Data: chunk, ResumeToken: f.token(), EndsCommit: isLast})
	})
}

func (f *resultFollower) token() []byte {
	return model.MustMarshal(&workpb.ResumeToken{
		Version: new(uint64(f.l.leaderTermFence.LogID)), Job: uint64(f.jobID),
		StreamPosition: int64(f.cursor.position), IsInsideCommit: f.isInsideCommit,
	})
}

// decodeStreamToken is like decodeResumeToken. Clients keep a stream's tokens for a long time, and a cluster that is
// rebuilt numbers its jobs from the start again, so the token's version identifies the log.
func (l *leader) decodeStreamToken(encoded []byte, id model.JobID) (*workpb.ResumeToken, error) {
	token := &workpb.ResumeToken{}
	if err := decodeResumeToken(encoded, id, token); err != nil {
		return nil, err
	}
	if len(encoded) > 0 && token.GetVersion() != uint64(l.leaderTermFence.LogID) {
		return nil, rpc.InvalidFieldf("resume_token", "resume_token doesn't come from a stream of this cluster, or the store has since been restored: "+
			"leave it out to read all unconfirmed results, which may include some that you have already received")
	}
	return token, nil
}

// confirmStreamResults deletes a stream's results before a token.
func (l *leader) confirmStreamResults(ctx context.Context, id model.JobID, r *pb.ConfirmResultRequest) error {
	token, err := l.decodeStreamToken(r.GetResumeToken(), id)
	if err != nil {
		return err
	}
	if token.IsInsideCommit {
		return rpc.InvalidFieldf("resume_token", "resume_token is from the middle of a commit: confirm the token of a chunk that has ends_commit")
	}

	_, err = runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (any, error) {
		if !job.Settings.IsStream {
			return nil, rpc.InvalidFieldf("resume_token", "job %s is not a stream, so its result is not confirmed by token: leave resume_token out", r.GetId())
		}
		response := l.applyEvent(ledger.ResultsConfirmed{Job: id, Position: model.Position(token.StreamPosition)})
		if response.Code == ledger.ResponseWrongPosition {
			return nil, errInvalidResumeToken
		}
		return nil, l.refusalToError(response)
	})
	return err
}

// streamQueueNotes explains why a running stream or its producers are waiting, and warns of results or records that
// its clients may lose.
func (l *leader) streamQueueNotes(job *state.Job) (notes []*pb.Note) {
	if !job.Settings.IsStream || job.Phase.HasEnded() {
		return nil
	}
	if l.ledger.IsQueueFull(&job.StreamResults) {
		notes = append(notes, note.StreamResultsFull.New("size", resources.FormatMemory(job.StreamResults.Len())))
	}
	if l.ledger.AreDeadLettersFull(job) {
		size := resources.FormatMemory(job.DeadLetters.OutputBytes)
		notes = append(notes, note.StreamDeadLettersFull.New("size", size, "job", l.idCodec.format(job.ID)))
	}
	if entry := l.getOrCreateJobEntry(job.ID); l.now < entry.producersWaitUntil {
		notes = append(notes, entry.appendRefusal)
	}
	for earlier := range l.ledger.State().JobsUsingBookmark(job.Settings) {
		if earlier.Phase.HasEnded() && earlier.StreamResults.Len() > 0 {
			notes = append(notes, note.StreamEarlierResults.New("job", l.idCodec.format(earlier.ID)))
		}
	}
	return notes
}
