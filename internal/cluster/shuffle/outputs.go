package shuffle

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"

	"github.com/millrace/millrace/internal/base/linkwait"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// Outputs is the store for the inputs and the output of one attempt. It reads the inputs from the workers that
// hold them, and may keep the attempt's own output on this worker and its partner.
type Outputs struct {
	store.Store
	server *Server
	lease  *workpb.Lease
	inputs map[string][]*workpb.ShuffleServer // by the object's name, the producer first
	peers  map[peerKey]*peer
	missed atomic.Pointer[string] // the first input that could not be read
	waits  waits

	partner              *workpb.ShuffleServer // nil if the output must go to the store
	isHeld               bool                  // the output is complete on this worker and on the partner
	isPartnerUnreachable bool
}

// For returns the store through which a lease's attempt reads and writes. It also starts to connect to the workers
// that hold the attempt's inputs. It returns nil if the attempt needs only the cluster's store.
func (s *Server) For(lease *workpb.Lease) *Outputs {
	partner := lease.GetPartner()
	if partner != nil && !s.config.Wanted() {
		partner = nil
	}
	inputs := heldInputs(lease)
	if partner == nil && len(inputs) == 0 {
		return nil
	}
	o := &Outputs{Store: s.config.Store, server: s, lease: lease, partner: partner, inputs: inputs, peers: map[peerKey]*peer{}}
	for _, servers := range inputs {
		for _, from := range servers {
			if key := readKey(from); from.GetWorker() != s.config.Worker && o.peers[key] == nil {
				o.peers[key] = o.connect(key)
			}
		}
	}
	return o
}

func (o *Outputs) connect(key peerKey) *peer {
	return o.server.peer(o.lease.GetRange().GetJob(), key, o.lease.GetFence().GetRequiredFacts())
}

// heldInputs maps the names of a lease's input objects to the workers that hold them. It omits objects that have
// no shuffle server.
func heldInputs(lease *workpb.Lease) (held map[string][]*workpb.ShuffleServer) {
	note := func(outputs []*workpb.Output) {
		for _, o := range outputs {
			if o.GetShuffleServer() == nil {
				continue
			}
			if held == nil {
				held = map[string][]*workpb.ShuffleServer{}
			}
			held[o.GetObject()] = []*workpb.ShuffleServer{o.ShuffleServer}
			if o.GetPartner() != nil {
				held[o.GetObject()] = append(held[o.GetObject()], o.Partner)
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
	return store.CrossesNetwork(o.Store) || o.partner != nil && o.server.config.isDistant()
}

// Create writes the attempt's output to this worker's disk and to the partner together. If either of them fails, the
// output goes to the store instead, and the attempt still succeeds.
func (o *Outputs) Create(ctx context.Context, name string, content io.Reader) error {
	if o.partner == nil {
		return o.Store.Create(ctx, name, content)
	}
	w, err := o.server.createFile(&file{object: name, lease: remote.LeaseOf(ctx)})
	if err != nil {
		// If the attempt needs the worker's folder for anything else, it will report the error itself.
		return o.Store.Create(ctx, name, content)
	}
	defer w.disk.Close()

	fallback, err := o.writeBothCopies(ctx, w, content)
	o.isHeld = err == nil && fallback == nil
	if o.isHeld {
		return nil
	}
	defer o.server.Drop(name)
	if err != nil {
		return err
	}
	return o.Store.Create(ctx, name, fallback)
}

// writeBothCopies fails only if the content can't be read. If a copy can't be kept, it returns a reader for the whole
// content.
func (o *Outputs) writeBothCopies(ctx context.Context, w *fileWriter, content io.Reader) (fallback io.Reader, _ error) {
	ctx, abort := context.WithCancel(ctx)
	defer abort()
	partner := o.connect(peerKey{address: o.partner.Address, incarnation: o.partner.Incarnation, sendsCopies: true})
	sender := startCopy(ctx, partner, w.file.object, w.disk)
	written, unwritten, err := w.fill(content, sender.setSize)
	if err != nil {
		return nil, err
	}
	onDisk := io.NewSectionReader(w.disk, 0, written)
	if unwritten != nil {
		return io.MultiReader(onDisk, unwritten), nil
	}

	if !partner.isLocal {
		defer linkwait.On(ctx, linkwait.Worker)()
		defer o.waits.on(o.partner.Worker)()
	}
	if err := sender.finish(); err != nil {
		o.server.config.Logger.Debug("an output goes to the store, because its copy has failed", "partner", o.partner.Worker, "error", err)
		o.isPartnerUnreachable = partner.isConnectionError(err)
		return onDisk, nil
	}
	if err := o.server.keep(w.file); err != nil {
		return onDisk, nil
	}
	return nil, nil
}

// Delete removes the attempt's output. The coordinator has the partner's copy deleted.
func (o *Outputs) Delete(ctx context.Context, name string) error {
	o.server.Drop(name)
	return o.Store.Delete(ctx, name) // delete it from the store too, in case it was moved there
}

// Mark records in a successful attempt's outcome which workers hold its output, and which worker it could not reach.
func (o *Outputs) Mark(outcome *workpb.Outcome) {
	outcome.UnreachablePartner = o.unreachableServer()
	if s := o.server; o.isHeld && outcome.GetOutput().GetObject() != "" {
		outcome.Output.ShuffleServer = &workpb.ShuffleServer{Address: s.Address(), Incarnation: s.config.Incarnation}
		outcome.Output.Partner = o.partner
	}
}

// unreachableServer returns a worker to which the attempt could not connect, or nil. Readers must report a closed port
// too, because a producer that waits for its partner usually loses to a speculative attempt before it can do so.
func (o *Outputs) unreachableServer() *workpb.ShuffleServer {
	if o.isPartnerUnreachable {
		return o.partner
	}
	for _, servers := range o.inputs {
		for _, from := range servers {
			if p := o.peers[readKey(from)]; p != nil && p.hasFailedToConnect() {
				return from
			}
		}
	}
	return nil
}

// Read reads an object from its producer, then from the partner, and then from the store, each time continuing where
// the previous source has failed. A copy on this worker's own disk comes first.
func (o *Outputs) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	servers := slices.Clone(o.inputs[name])
	if servers == nil {
		return o.Store.Read(ctx, name, offset, length)
	}
	if servers[len(servers)-1].GetWorker() == o.server.config.Worker {
		slices.Reverse(servers)
	}
	r := &reader{outputs: o, ctx: ctx, object: name, offset: offset, left: length, untried: servers}
	if err := r.openNextSource(nil); err != nil {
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
	untried      []*workpb.ShuffleServer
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
	if err := r.openNextSource(err); err != nil || n > 0 {
		return n, err
	}
	return r.Read(into)
}

// openNextSource continues the read from the next copy. The cause is the failure of the previous source, if any.
func (r *reader) openNextSource(cause error) error {
	o := r.outputs
	for len(r.untried) > 0 {
		server := r.untried[0]
		r.untried = r.untried[1:]
		r.peer = ""
		open := o.server.open
		if server.GetWorker() != o.server.config.Worker {
			r.peer = server.GetWorker()
			open = o.peers[readKey(server)].open
		}
		end := o.waits.on(r.peer)
		source, err := open(r.ctx, r.object, r.offset, r.left)
		end()
		if err == nil {
			r.replaceSource(source)
			return nil
		}
		cause = err
	}

	if err := r.ctx.Err(); err != nil {
		return err
	}
	stored, err := o.Store.Read(r.ctx, r.object, r.offset, r.left)
	// Don't pass on ErrMissing, because callers would conclude that the store is damaged.
	if errors.Is(err, store.ErrMissing) {
		if o.missed.CompareAndSwap(nil, &r.object) {
			o.server.config.Logger.Info("an output can't be fetched", "shuffle_servers", o.inputs[r.object], "error", cause)
		}
		return fmt.Errorf("fetch %s from the workers %v: %v", r.object, o.workersOf(r.object), cause)
	}
	if err != nil {
		return err
	}
	r.replaceSource(stored)
	r.inStore = true
	r.peer = ""
	return nil
}

func (r *reader) replaceSource(source io.ReadCloser) {
	if r.from != nil {
		r.from.Close()
	}
	r.from = source
}

func (r *reader) Close() error { return r.from.Close() }

// workersOf returns the names of the workers that hold an input.
func (o *Outputs) workersOf(object string) (names []string) {
	for _, server := range o.inputs[object] {
		names = append(names, server.GetWorker())
	}
	return names
}

// NoteDamage records that an input object is damaged. If workers held the object, it is treated as missing, because
// the store is not at fault. Both workers then migrate their outputs, and only an intact copy reaches the store.
func (o *Outputs) NoteDamage(object string) {
	if o.inputs[object] != nil && o.missed.CompareAndSwap(nil, &object) {
		o.server.config.Logger.Warn("an output is damaged: check the disks of its shuffle servers", "shuffle_servers", o.workersOf(object), "object", object)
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
	names := o.workersOf(*missed)
	for _, servers := range o.inputs {
		for _, from := range servers {
			if p := o.peers[readKey(from)]; p != nil && !slices.Contains(names, from.GetWorker()) && p.unreachable(ctx) {
				names = append(names, from.GetWorker())
			}
		}
	}
	return names
}
