package shuffle

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync/atomic"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// Outputs is the store for the inputs and the output of one attempt. It reads the inputs from the workers that
// hold them, and may keep the attempt's own output on this worker.
type Outputs struct {
	store.Store
	server  *Server
	job     uint64
	keeps   bool
	inputs  map[string]*workpb.ShuffleServer // by the object's name
	peers   map[string]*peer                 // by the shuffle server's address
	missed  atomic.Pointer[workpb.ShuffleServer]
	waits   waits
	address string // where the attempt's output is served; empty if it is in the store
}

// For returns the store through which a lease's attempt reads and writes. It also starts to connect to the workers
// that hold the attempt's inputs. It returns nil if the attempt needs only the cluster's store.
func (s *Server) For(lease *workpb.Lease) *Outputs {
	keeps := lease.GetMayHold() && s.config.Wanted()
	inputs := heldInputs(lease)
	if !keeps && len(inputs) == 0 {
		return nil
	}
	o := &Outputs{Store: s.config.Store, server: s, job: lease.GetRange().GetJob(), keeps: keeps, inputs: inputs, peers: map[string]*peer{}}
	for _, from := range inputs {
		if from.GetWorker() != s.config.Worker && o.peers[from.GetAddress()] == nil {
			o.peers[from.GetAddress()] = s.peer(o.job, from.GetAddress(), lease.GetFence().GetRequiredFacts())
		}
	}
	return o
}

// heldInputs maps the names of a lease's input objects to the workers that hold them. It omits objects that have
// no shuffle server.
func heldInputs(lease *workpb.Lease) (held map[string]*workpb.ShuffleServer) {
	note := func(outputs []*workpb.Output) {
		for _, o := range outputs {
			if o.GetShuffleServer() != nil && held == nil {
				held = map[string]*workpb.ShuffleServer{}
			}
			if o.GetShuffleServer() != nil {
				held[o.GetObject()] = o.GetShuffleServer()
			}
		}
	}
	note(lease.GetInputs())
	for _, table := range lease.GetTables() {
		note(table.GetOutputs())
	}
	return held
}

// CrossesNetwork reports whether the attempt's output may be sent to another machine, which makes it worth
// compressing.
func (o *Outputs) CrossesNetwork() bool {
	return store.CrossesNetwork(o.Store) || o.keeps && o.server.config.isDistant()
}

// Create writes the attempt's output.
func (o *Outputs) Create(ctx context.Context, name string, content io.Reader) (err error) {
	if !o.keeps {
		return o.Store.Create(ctx, name, content)
	}
	o.address, err = o.server.create(ctx, name, content)
	return err
}

// Delete removes the attempt's output.
func (o *Outputs) Delete(ctx context.Context, name string) error {
	o.server.Drop(name)
	return o.Store.Delete(ctx, name) // delete it from the store too, in case it was moved there
}

// Mark names this worker as the shuffle server of the attempt's finished output, if the output stayed on this worker.
func (o *Outputs) Mark(finished *workpb.Output) {
	if o.address != "" && finished.GetObject() != "" {
		finished.ShuffleServer = &workpb.ShuffleServer{Address: o.address}
	}
}

// Read reads an object from the worker that holds it, and falls back to the store if that fails.
func (o *Outputs) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	from := o.inputs[name]
	if from == nil {
		return o.Store.Read(ctx, name, offset, length)
	}
	r := &reader{outputs: o, ctx: ctx, object: name, offset: offset, left: length}
	open := o.server.open
	if from.GetWorker() != o.server.config.Worker {
		r.peer = from.GetWorker()
		open = o.peers[from.GetAddress()].open
	}
	var err error
	end := o.waits.on(r.peer)
	r.from, err = open(ctx, name, offset, length)
	end()
	if err != nil {
		err = r.turnToStore(err)
	}
	if err != nil {
		return nil, err
	}
	return r, nil
}

// reader reads an object that has a shuffle server.
type reader struct {
	outputs      *Outputs
	ctx          context.Context
	object       string
	peer         string // the other worker from which the bytes come; empty for this worker's disk or the store
	offset, left int64  // the next byte, and the bytes still wanted (negative: all)
	from         io.ReadCloser
	inStore      bool
}

func (r *reader) Read(into []byte) (int, error) {
	end := r.outputs.waits.on(r.peer)
	n, err := r.from.Read(into)
	end()
	r.offset += int64(n)
	if r.left >= 0 {
		r.left -= int64(n)
	}
	if err == nil || err == io.EOF || r.inStore {
		return n, err
	}
	if err := r.turnToStore(err); err != nil || n > 0 {
		return n, err
	}
	return r.Read(into)
}

// turnToStore continues the read from the store, after reading from the shuffle server has failed.
func (r *reader) turnToStore(cause error) error {
	if err := r.ctx.Err(); err != nil {
		return err
	}
	stored, err := r.outputs.Store.Read(r.ctx, r.object, r.offset, r.left)
	// Don't pass on ErrMissing, because callers would conclude that the store is damaged.
	if errors.Is(err, store.ErrMissing) {
		from := r.outputs.inputs[r.object]
		if r.outputs.missed.CompareAndSwap(nil, from) {
			r.outputs.server.config.Logger.Info("an output can't be fetched", "shuffle_server", from.GetWorker(), "address", from.GetAddress(), "error", cause)
		}
		return fmt.Errorf("fetch %s from worker %s: %v", r.object, from.GetWorker(), cause)
	}
	if err != nil {
		return err
	}
	if r.from != nil {
		r.from.Close()
	}
	r.from = stored
	r.inStore = true
	r.peer = ""
	return nil
}

func (r *reader) Close() error { return r.from.Close() }

// NoteDamage records that an input object is damaged. If a worker held the object, it is treated as missing,
// because the store is not at fault.
func (o *Outputs) NoteDamage(object string) {
	if from := o.inputs[object]; from != nil && o.missed.CompareAndSwap(nil, from) {
		o.server.config.Logger.Warn("an output is damaged: check its shuffle server's disk", "shuffle_server", from.GetWorker(), "object", object)
	}
}

// Unreachable returns the shuffle servers that the attempt couldn't read from, for Outcome.unreachable_shuffle_servers. It returns
// nil if no input was missing. Callers can't get this from a read's error, because DuckDB may reword errors. The
// list includes every shuffle server that has failed, so that the job waits for all of them at once and not for one after
// another.
func (o *Outputs) Unreachable(ctx context.Context) []string {
	missed := o.missed.Load()
	if missed == nil {
		return nil
	}
	others := map[string]bool{}
	for _, from := range o.inputs {
		if p := o.peers[from.GetAddress()]; p != nil && from.GetWorker() != missed.GetWorker() && p.unreachable(ctx) {
			others[from.GetWorker()] = true
		}
	}
	return slices.AppendSeq([]string{missed.GetWorker()}, maps.Keys(others))
}
