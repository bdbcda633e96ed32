package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/protocol"
	"github.com/millrace/millrace/internal/rpc"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/output"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A result consists of the outputs of a job's last stage, in source order. A kept result is read when the job is
// done. A read-once result is streamed while the job runs, and each part is deleted after it has been read. The
// deletion lags enough for a client to resume after a broken connection. An unordered result is a read-once result
// whose parts are sent as soon as they are done.

const (
	// inFlight is the most bytes that can be sent but not yet read by a client: the flow-control window, which
	// gRPC grows to 16 MiB, plus a few messages.
	inFlight = 24 << 20
	// partsInFlight limits how many sent parts are kept for resuming. If parts are tiny, more than this may be in
	// flight, and the client then can't resume.
	partsInFlight = 100_000
	// resumeWithin is how long the end of a read-once result is kept after it was sent.
	resumeWithin = time.Minute
	// partsAtOnce is how many parts a reader gets from the owner at a time. Sent parts are released
	// in groups of that many, or of about partsBytes.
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
	version uint64 // the job's Basis
	records bool   // the frames are Arrow messages
	empty   []byte // see Plan.empty_result
}

// reading is one client's read of a result.
type reading struct {
	l  *leader
	id plan.JobID
	to resultWriter

	peeks   bool          // a stale read, which doesn't consume a read-once result
	version *uint64       // the job's Basis when the client got its first header; nil before
	opened  bool          // at and skip are set; belongs to the owner
	at      plan.Position // the end of the parts found so far
	skip    int64         // outputs that the client already has
	headed  bool
	sent    int64 // bytes of frames
	parts   int64 // parts sent
	behind  []delivered
	buffer  frameBuffer

	token     *workpb.ResumeToken
	unordered *unordered // nil if the parts come in source order
}

// delivered is a position in a result, with the bytes and parts sent up to it.
type delivered struct {
	to          plan.Position
	sent, parts int64
}

// part is a done range of a result.
type part struct {
	*workpb.Output
	from, to plan.Position
}

// found is the next piece of a result.
type found struct {
	failed func() *pb.Job // the view of a failed or cancelled job, which has no result
	header *resultInfo    // only in the first piece
	once   bool
	parts  []part
	last   bool
}

// read writes the result of a job, starting after the outputs that the resume token counts. The token may be nil.
// For an unordered result, read keeps the token's ranges up to date.
func (l *leader) read(ctx context.Context, id plan.JobID, from *workpb.ResumeToken, to resultWriter) error {
	if allowsStale(ctx) {
		secrets, err := l.askSecrets(ctx, id)
		if err != nil {
			return err
		}
		to = withheld{to, secrets}
	}
	r := &reading{l: l, id: id, to: to, peeks: allowsStale(ctx), buffer: l.c.newFrameBuffer(ctx)}
	r.token = cmp.Or(from, &workpb.ResumeToken{})
	r.version, r.skip = r.token.Version, r.token.Outputs
	return l.subscribe(ctx, id, l.readers, r.run)
}

func (r *reading) run(ctx context.Context, sub *subscriber) error {
	defer r.buffer.close()
	next, err := askJob(ctx, r.l, r.id, func(sj *state.Job) (found, error) {
		if err := r.l.readable(sj); err != nil {
			return found{}, err
		}
		if r.peeks && sj.Settings.VariablesForgotten {
			return found{}, rpc.Errorf(api.Forbidden, "it may contain a value of --env, which pages don't show; millrace result prints it")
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

// orChanged replaces a read's error with the error from check, if there is one. A restart, a retry or a removal
// deletes objects that the reader has yet to open, and explains the failure better than a missing object does. The
// function check runs in the owner goroutine.
func (l *leader) orChanged(ctx context.Context, err error, check func() error) error {
	cause, _ := askAgain(ctx, l, func() (error, error) { return check(), nil })
	return cmp.Or(cause, err)
}

// check returns an error if the result is gone, or is no longer the one that the client began to
// read. It is called by the owner.
func (r *reading) check() error {
	switch sj := r.l.ledger.State().Job(r.id); {
	case sj == nil:
		return r.l.unknown(r.id)
	case r.version == nil || *r.version == sj.Basis:
		return nil
	case sj.Settings.Once: // such a job can't be retried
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
	case wire.HasCommit(sj.Spec):
		if to := wire.Spec(sj.Spec).GetSink(); to.GetFiles() == nil {
			return rpc.Errorf(api.Conflict, "the result of job %s goes to %s; read it there", l.names.name(sj.ID), jobspec.Destination(to))
		}
		return rpc.Errorf(api.Conflict, "the result of job %s goes to files in %s; read them there", l.names.name(sj.ID), wire.Spec(sj.Spec).GetSink().GetFiles().GetFolder())
	}
	return nil
}

// find returns the next piece of the result. It is called by the owner.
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
	g, done := sj.Result(), sj.Phase == state.PhaseDone
	if g == nil || !done && !sj.Settings.Once {
		return found{}, nil
	}
	if sj.MayReplan() || sj.MayRestart() && !sj.Settings.Rereads { // the last stage or the header's types may still change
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
			version:      sj.Basis,
			records:      sj.StagePlan(sj.ResultStage()).Output == workpb.OutputKind_OUTPUT_KIND_ARROW,
			empty:        sj.Plan.EmptyResult,
		}
	}
	if r.unordered != nil {
		var err error
		f.parts, err = r.unordered.next(g)
		f.last = done && len(f.parts) == 0
		return f, err
	}
	list := g.Done.List
	for i := g.Done.After(r.at); i < len(list) && list[i].To <= g.Front && len(f.parts) < partsAtOnce; i++ {
		f.parts = append(f.parts, part{list[i].Value, list[i].From, list[i].To})
		r.at = list[i].To
	}
	f.last = done && r.at == g.Width
	return f, nil
}

// open sets the reader's start, and checks that the rest of the result still exists.
func (r *reading) open(sj *state.Job) error {
	if !r.opened {
		r.opened, r.version = true, proto.Uint64(sj.Basis)
		r.skip -= sj.ReadOutputs
		r.at = sj.Read
		if sj.Unordered(sj.ResultStage()) {
			r.unordered = newUnordered(r.token)
			r.skip, r.at = 0, r.unordered.gapFrom(0)
		}
	}
	if r.skip < 0 || r.at < sj.Read {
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
		l, all := r.l, ledger.ResultConsumed{Job: r.id, To: r.at}
		time.AfterFunc(resumeWithin, func() { l.later(func() { l.consumeRest(all) }) })
	}
	return nil
}

// consumeRest deletes the end of a read-once result, unless its reader has resumed meanwhile.
func (l *leader) consumeRest(all ledger.ResultConsumed) {
	if sj := l.ledger.State().Job(all.Job); sj != nil && !sj.Reading {
		l.step(all)
	}
}

// releaseDelivered counts a sent part, and releases the parts that the client must have read by
// now.
func (r *reading) releaseDelivered(to plan.Position) {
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
func (r *reading) passNext(ctx context.Context, p part) (plan.Position, error) {
	if r.unordered == nil {
		return p.to, r.passPart(ctx, p, func() {})
	}
	err := r.passUnordered(ctx, p)
	r.at = r.unordered.gapFrom(0)
	return r.at, err
}

// passPart writes the outputs of a part that the client doesn't have yet. It calls the function ending just before
// it ends each output.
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
		if r.sent += int64(len(frame)); frame == nil {
			ending()
		}
		return r.to.take(frame)
	})
}

// frameBuffer holds one frame in transit. It reserves memory for the frame and its messages.
type frameBuffer struct {
	budget *admission.Budget
	caller string
	has    int64 // bytes reserved
	bytes  []byte
}

func (c *Coordinator) newFrameBuffer(ctx context.Context) frameBuffer {
	return frameBuffer{budget: c.results, caller: admission.Caller(ctx)}
}

// read returns the next frame when there is memory for it. Nil ends an output.
func (r *frameBuffer) read(ctx context.Context, from *output.Reader) ([]byte, error) {
	n, err := from.Frame()
	if err != nil || n == 0 {
		return nil, err
	}
	if need := n + 2*maxData; need > r.has {
		r.close()
		if err := r.budget.Take(ctx, r.caller, need); err != nil {
			return nil, err
		}
		r.has = need
	}
	r.bytes, err = from.Rest(r.bytes)
	return r.bytes, err
}

func (r *frameBuffer) close() {
	if r.has > 0 {
		r.budget.Give(r.caller, r.has)
		r.has, r.bytes = 0, nil
	}
}

// frames calls take for each frame of an output, and with nil after each batch.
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

// ended converts the error that ended a read. A clean end after the expected number of outputs is
// no error.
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

// unread converts an error from reading the store. The client retries after the converted error, unless the object
// is damaged.
func unread(err error) error {
	if d, ok := errors.AsType[*store.Damage](err); ok {
		return rpc.Errorf(api.Internal, "part of the job's output can't be read: %v; %s", d, store.DamageAdvice)
	}
	return rpc.Errorf(api.Unavailable, "the job's output could not be read: %v; read it again", err)
}

func damaged(o *workpb.Output, why error) error {
	return rpc.Errorf(api.Internal, "part of the job's output can't be read: object %q: %v; submit the job again", o.Object, why)
}
