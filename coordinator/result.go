package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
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
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// A result consists of the outputs of a job's last stage, in source order. A kept result is read when the job is
// done. A read-once result is streamed while the job runs, and each part is deleted after it has been read. That
// deletion is delayed, so that a client can resume after a broken connection. An unordered result is a read-once
// result whose parts are sent as soon as they are done.

const (
	// inFlight is an upper bound on the bytes that have been sent to a client but not yet read by it. It covers
	// gRPC's flow-control window, which grows to 16 MiB, plus a few messages.
	inFlight = 24 << 20
	// partsInFlight limits how many sent parts are kept so that a client can resume. If the parts are tiny, more
	// parts than this may be in flight, and the client then can't resume.
	partsInFlight = 100_000
	// resumeWithin is how long the last parts of a read-once result are kept after they were sent, so that the
	// client can still resume.
	resumeWithin = time.Minute
	// partsAtOnce is how many parts of a result a reader gets from the owner goroutine at a time. Sent parts are
	// also released in groups: a group ends after partsAtOnce parts or about partsBytes bytes.
	partsAtOnce = 1_000
	partsBytes  = 1 << 20
)

// resultWriter receives a result frame by frame. A nil frame ends an output.
type resultWriter interface {
	begin(*resultInfo) error
	take(frame []byte) error
}

// resultInfo describes a result.
type resultInfo struct {
	*pb.ResultHeader
	version uint64 // the job's RequiredFacts
	records bool   // the frames are Arrow messages
	pieces  bool   // the records are compressed pieces of a Parquet file
	empty   []byte // the file to send if no batch has an output (Plan.empty_result)
}

// reading is one client's read of a result.
type reading struct {
	l  *leader
	id model.JobID
	to resultWriter

	allowsPartial bool // the client accepts an incomplete result
	peeks         bool // this is a stale read, so it doesn't consume a read-once result
	// version is the job's RequiredFacts at the time when the client got its first header. It is nil until then.
	version *uint64
	// opened is true once the fields at and skip are set. Only the owner goroutine uses it.
	opened bool
	at     model.Position // the end of the parts found so far
	skip   int64          // the number of outputs that the client already has
	headed bool
	sent   int64 // the total bytes of the frames sent
	parts  int64 // parts sent
	behind []delivered
	buffer frameBuffer

	token     *workpb.ResumeToken
	unordered *unordered // nil if the parts come in source order
}

// delivered is a position in a result, together with the numbers of bytes and parts that were sent before that
// position.
type delivered struct {
	to          model.Position
	sent, parts int64
}

// part is a finished range of a result, together with its output.
type part struct {
	*workpb.Output
	from, to model.Position
}

// found is the next piece of a result, as returned by reading.find.
type found struct {
	// failed is set if the job failed or was cancelled, and so has no result. It returns the job's view.
	failed func() *pb.Job
	header *resultInfo // set only in the first piece of the result
	once   bool
	parts  []part
	last   bool
}

// read writes the result of a job to a resultWriter. It skips the outputs that the client already has, according
// to the resume token. For an unordered result, it also records the sent ranges in the token.
func (l *leader) read(ctx context.Context, id model.JobID, from *workpb.ResumeToken, to resultWriter, allowsPartial bool) error {
	if allowsStale(ctx) {
		secrets, err := l.askSecrets(ctx, id)
		if err != nil {
			return err
		}
		to = withheld{to, secrets}
	}
	r := &reading{l: l, id: id, to: to, peeks: allowsStale(ctx), allowsPartial: allowsPartial, buffer: l.c.newFrameBuffer(ctx)}
	r.token = from
	r.version = r.token.Version
	r.skip = r.token.Outputs
	return l.subscribe(ctx, id, l.readers, r.run)
}

func (r *reading) run(ctx context.Context, sub *subscriber) error {
	defer r.buffer.close()
	next, err := askJob(ctx, r.l, r.id, func(sj *state.Job) (found, error) {
		if err := r.l.readable(sj); err != nil {
			return found{}, err
		}
		if r.peeks && sj.Settings.VariablesForgotten {
			return found{}, errMayShowSecret
		}
		return r.find()
	})
	for err == nil {
		if next.failed != nil {
			return endError(next.failed())
		}
		if err = r.pass(ctx, next); err != nil {
			return r.l.orChanged(ctx, err, r.check)
		} else if next.last {
			break
		}
		if len(next.parts) == 0 {
			if err = sub.wait(ctx); err != nil {
				break
			}
		}
		next, err = askAgain(ctx, r.l, r.find)
	}
	return err
}

// orChanged runs the function check in the owner goroutine. It returns check's error if there is one, and
// otherwise the read's own error err. A restart, retry or removal of a job deletes objects that a reader still
// needs. In that case, check's error explains the failure better than "object not found" does.
func (l *leader) orChanged(ctx context.Context, err error, check func() error) error {
	cause, _ := askAgain(ctx, l, func() (error, error) { return check(), nil })
	return cmp.Or(cause, err)
}

// check returns an error if the result has been deleted or replaced since the client began to read it. It runs in
// the owner goroutine.
func (r *reading) check() error {
	switch sj := r.l.ledger.State().Job(r.id); {
	case sj == nil:
		return r.l.unknown(r.id)
	case r.version == nil || *r.version == sj.RequiredFacts:
		return nil
	// A job with a read-once result can't be retried, so it must have been restarted.
	case sj.Settings.Once:
		return rpc.Restarted(r.l.names.name(r.id))
	}
	return rpc.Errorf(api.Conflict, "a retry of dead letters changed the result of job %s while you were reading it; read it again", r.l.names.name(r.id))
}

// report passes the reader's progress to the ledger, unless the result being read has been discarded.
func (r *reading) report(e ledger.Event) {
	r.l.later(func() {
		if r.check() == nil {
			r.l.step(e)
		}
	})
}

// readable returns an error if a job has no result that a client can read.
func (l *leader) readable(sj *state.Job) error {
	switch {
	case sj.PlanOnly:
		return rpc.Errorf(api.Conflict, "job %s was only planned: it has no result", l.names.name(sj.ID))
	case wire.HasExternalOutput(sj.EncodedSpec):
		if to := wire.DecodeSpec(sj.EncodedSpec).GetSink(); to.GetFiles() == nil {
			return rpc.Errorf(api.Conflict, "the result of job %s goes to %s; read it there", l.names.name(sj.ID), jobspec.Destination(to))
		}
		return rpc.Errorf(api.Conflict, "the result of job %s goes to files in %s; read them there", l.names.name(sj.ID), wire.DecodeSpec(sj.EncodedSpec).GetSink().GetFiles().GetFolder())
	}
	return nil
}

// find returns the next piece of the result. It runs in the owner goroutine.
func (r *reading) find() (found, error) {
	if err := r.check(); err != nil {
		return found{}, err
	}
	l := r.l
	sj := l.ledger.State().Job(r.id)
	if sj.Phase == state.PhaseFailed || sj.Phase == state.PhaseCancelled {
		view, err := l.advisedView(r.id)
		return found{failed: view}, err
	}
	g := sj.ResultStage()
	done := sj.Phase == state.PhaseDone
	// A read-once result may have been sent in part by now, so this error replaces the end of its stream.
	if done && sj.IsResultIncomplete() && !r.allowsPartial {
		return found{}, rpc.Refusal(api.Conflict, note.ResultIncomplete.New("job", l.names.name(r.id), "reason", whyIncomplete(sj)))
	}
	if g == nil || !done && !sj.Settings.Once {
		return found{}, nil
	}
	// Send nothing yet, because the last stage or the column types in the header may still change.
	if sj.MayReplan() || sj.MayRestartWithWiderTypes() && !sj.Settings.Rereads {
		return found{}, nil
	}
	if sj.MayLoseResult() {
		return found{}, nil
	}
	if err := r.open(sj); err != nil {
		return found{}, err
	}
	f := found{once: sj.Settings.Once && !r.peeks}
	if !r.headed {
		f.header = &resultInfo{
			ResultHeader: &pb.ResultHeader{Format: sj.Plan.ResultFormat, Columns: protocol.PublicColumns(sj.Plan.ResultColumns)},
			version:      sj.RequiredFacts,
			records:      sj.StagePlan(sj.ResultStageIndex()).Output == workpb.OutputKind_OUTPUT_KIND_ARROW,
			pieces:       sj.StagePlan(sj.ResultStageIndex()).Pieces,
			empty:        sj.Plan.EmptyResult,
		}
	}
	if r.unordered != nil {
		var err error
		f.parts, err = r.unordered.next(g)
		f.last = done && len(f.parts) == 0
		return f, err
	}
	list := g.DoneRanges.List
	for i := g.DoneRanges.FirstEndingAfter(r.at); i < len(list) && list[i].To <= g.DonePrefixEnd && len(f.parts) < partsAtOnce; i++ {
		f.parts = append(f.parts, part{list[i].Value, list[i].From, list[i].To})
		r.at = list[i].To
	}
	f.last = done && r.at == g.PositionCount
	return f, nil
}

// whyIncomplete says what the result of an incomplete job lacks.
func whyIncomplete(sj *state.Job) string {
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

// open sets the position at which the read starts, and checks that the result still exists from that position on.
func (r *reading) open(sj *state.Job) error {
	if !r.opened {
		r.opened = true
		r.version = proto.Uint64(sj.RequiredFacts)
		r.skip -= sj.ResultOutputsRead
		r.at = sj.ResultReadPosition
		if sj.DeliversUnordered(sj.ResultStageIndex()) {
			r.unordered = newUnordered(r.token)
			r.skip = 0
			r.at = r.unordered.gapFrom(0)
		}
	}
	if r.skip < 0 || r.at < sj.ResultReadPosition {
		return rpc.Errorf(api.Conflict, "the result of job %s was read already, and can be read once; submit the job again", r.l.names.name(r.id))
	}
	return nil
}

// pass writes a piece of the result, and reports the progress to the ledger.
func (r *reading) pass(ctx context.Context, f found) error {
	if f.header != nil {
		r.headed = true
		if err := r.to.begin(f.header); err != nil {
			return err
		}
	}
	for _, p := range f.parts {
		front, err := r.passNext(ctx, p)
		if err != nil {
			return err
		}
		if f.once {
			r.releaseDelivered(front)
		}
	}
	if f.once && len(f.parts) > 0 {
		r.report(ledger.ResultSent{Job: r.id, To: r.at})
	}
	if f.last && r.skip > 0 {
		return rpc.Errorf(api.Conflict, "the resume position is %d outputs past the end of the result; read it again from its beginning", r.skip)
	}
	if f.last && f.once {
		l := r.l
		all := ledger.ResultConsumed{Job: r.id, To: r.at}
		time.AfterFunc(resumeWithin, func() { l.later(func() { l.consumeRest(all) }) })
	}
	return nil
}

// consumeRest deletes the remaining parts of a read-once result, unless the client has resumed reading meanwhile.
func (l *leader) consumeRest(all ledger.ResultConsumed) {
	if sj := l.ledger.State().Job(all.Job); sj != nil && !sj.HasReaders {
		l.step(all)
	}
}

// releaseDelivered is called after a part was sent. It lets the ledger delete the earlier parts that can no longer
// be in flight, because the client must have read them.
func (r *reading) releaseDelivered(to model.Position) {
	r.parts++
	last := delivered{}
	if n := len(r.behind); n > 0 {
		last = r.behind[n-1]
	}
	if r.sent-last.sent < partsBytes && r.parts-last.parts < partsAtOnce {
		return
	}
	r.behind = append(r.behind, delivered{to, r.sent, r.parts})
	n := 0
	for n < len(r.behind) && (r.sent-r.behind[n].sent >= inFlight || r.parts-r.behind[n].parts >= partsInFlight) {
		n++
	}
	if n > 0 {
		r.report(ledger.ResultConsumed{Job: r.id, To: r.behind[n-1].to})
		r.behind = r.behind[n:]
	}
}

// passNext writes a part, and returns the position up to which all parts are written.
func (r *reading) passNext(ctx context.Context, p part) (model.Position, error) {
	if r.unordered == nil {
		return p.to, r.passPart(ctx, p, func() {})
	}
	err := r.passUnordered(ctx, p)
	r.at = r.unordered.gapFrom(0)
	return r.at, err
}

// passPart writes those outputs of a part that the client doesn't have yet. For each output, it calls the given
// callback just before it writes the end of the output.
func (r *reading) passPart(ctx context.Context, p part, ending func()) error {
	if r.skip >= p.GetCount() {
		r.skip -= p.GetCount()
		return nil
	}
	return r.l.c.frames(ctx, p.Output, &r.buffer, func(frame []byte) error {
		if r.skip > 0 {
			if frame == nil {
				r.skip--
			}
			return nil
		}
		r.sent += int64(len(frame))
		if frame == nil {
			ending()
		}
		return r.to.take(frame)
	})
}

// frameBuffer holds one frame on its way to a client. It reserves memory for the frame and for the gRPC messages
// that carry the frame.
type frameBuffer struct {
	budget *admission.Budget
	caller string
	has    int64 // bytes reserved
	bytes  []byte
}

func (c *Coordinator) newFrameBuffer(ctx context.Context) frameBuffer {
	return frameBuffer{budget: c.results, caller: admission.CallerName(ctx)}
}

// read returns the next frame, after waiting for enough memory to hold it. A nil frame marks the end of an output.
func (r *frameBuffer) read(ctx context.Context, from *output.Reader) ([]byte, error) {
	n, err := from.Frame()
	if err != nil || n == 0 {
		return nil, err
	}
	if need := n + 2*maxData; need > r.has {
		r.close()
		if err := r.budget.Acquire(ctx, r.caller, need); err != nil {
			return nil, err
		}
		r.has = need
	}
	r.bytes, err = from.Rest(r.bytes)
	return r.bytes, err
}

func (r *frameBuffer) close() {
	if r.has > 0 {
		r.budget.Release(r.caller, r.has)
		r.has = 0
		r.bytes = nil
	}
}

// frames passes each frame of an output to the function take. After the last frame of each batch, it passes nil.
func (c *Coordinator) frames(ctx context.Context, o *workpb.Output, buffer *frameBuffer, take func(frame []byte) error) error {
	frames, err := output.Open(ctx, c.config.Store, o)
	if err != nil {
		return ended(o, 0, err)
	}
	defer frames.Close()
	for n := int64(0); ; {
		frame, err := buffer.read(ctx, frames)
		if err != nil {
			return ended(o, n, err)
		}
		if frame == nil {
			n++
		}
		if err := take(frame); err != nil {
			return err
		}
	}
}

// ended converts the error that ended the read of a stored output. It returns nil if the read reached the end
// cleanly and found the expected number of batch outputs.
func ended(o *workpb.Output, outputs int64, err error) error {
	switch {
	case err == io.EOF && outputs == o.Count:
		return nil
	case err == io.EOF:
		return damaged(o, fmt.Errorf("it has %d outputs in place of %d", outputs, o.Count))
	case errors.Is(err, store.ErrMissing):
		return damaged(o, errors.New("it is gone from the store"))
	case api.CodeOf(err) == api.Full:
		return err
	}
	return unread(err)
}

// unread converts an error from reading the store into an API error. The error's code makes the client retry,
// unless the object is damaged.
func unread(err error) error {
	if d, ok := errors.AsType[*store.Damage](err); ok {
		return rpc.Errorf(api.Internal, "part of the job's output can't be read: %v; %s", d, store.DamageAdvice)
	}
	return rpc.Errorf(api.Unavailable, "the job's output could not be read: %v; read it again", err)
}

func damaged(o *workpb.Output, why error) error {
	return rpc.Errorf(api.Internal, "part of the job's output can't be read: object %q: %v; submit the job again", o.Object, why)
}
