package shuffle

import (
	"context"
	"io"
	"slices"
	"sync/atomic"

	"github.com/millrace/millrace/internal/base/netwait"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// An attempt reads and writes through the store.Store interface, and is unaware of where its data is kept. This file
// implements that interface on top of the workers' disks, with the cluster's store as the fallback. The producer of an
// output is the worker that wrote it, and the partner keeps its second copy. Both are the output's shuffle servers.
//
// While the attempt runs, its AttemptStore records where the output went and which workers failed.
// AddShuffleServersToOutcome and UnreachableWorkers then report this for the coordinator.

// AttemptStore is the store for the inputs and the output of one attempt. It reads the inputs from the workers that
// hold them, and may keep the attempt's own output on this worker and its partner.
type AttemptStore struct {
	store.Store
	server               *Server
	lease                *workpb.Lease
	serversByInput       map[string][]*workpb.ShuffleServer // by the object's name, the producer first
	peers                map[peerKey]*peerConn
	firstUnreadableInput atomic.Pointer[string] // the first input that could not be read
	peerReadWaits        peerReadWaitTracker

	partner              *workpb.ShuffleServer // nil if the output must go to the store
	isOutputLocal        bool                  // the output is complete on this worker and on the partner
	isPartnerUnreachable bool
}

// NewAttemptStore returns the store through which a lease's attempt reads and writes. It also starts to connect to the
// workers that hold the attempt's inputs. It returns nil if the attempt needs only the cluster's store.
func (s *Server) NewAttemptStore(lease *workpb.Lease) *AttemptStore {
	partner := lease.GetPartner()
	if partner != nil && !s.config.PrefersLocalOutputs() {
		partner = nil
	}
	inputs := shuffleServersByInput(lease)
	if partner == nil && len(inputs) == 0 {
		return nil
	}

	a := &AttemptStore{
		Store:          s.config.Store,
		server:         s,
		lease:          lease,
		partner:        partner,
		serversByInput: inputs,
		peers:          map[peerKey]*peerConn{},
	}
	for _, servers := range inputs {
		for _, from := range servers {
			key := peerKeyForReads(from)
			isOtherWorker := from.GetWorker() != s.config.WorkerName
			if isOtherWorker && a.peers[key] == nil {
				a.peers[key] = a.connectToPeer(key)
			}
		}
	}
	return a
}

func (a *AttemptStore) connectToPeer(key peerKey) *peerConn {
	return a.server.getOrDialPeer(a.lease.GetRange().GetJob(), key, a.lease.GetFence().GetRequiredFacts())
}

// shuffleServersByInput maps the names of a lease's input objects to the workers that hold them. It omits objects that
// have no shuffle server.
func shuffleServersByInput(lease *workpb.Lease) (servers map[string][]*workpb.ShuffleServer) {
	addOutputs := func(outputs []*workpb.Output) {
		for _, o := range outputs {
			if o.GetShuffleServer() == nil {
				continue
			}
			if servers == nil {
				servers = map[string][]*workpb.ShuffleServer{}
			}
			servers[o.GetObject()] = []*workpb.ShuffleServer{o.ShuffleServer}
			if o.GetPartner() != nil {
				servers[o.GetObject()] = append(servers[o.GetObject()], o.Partner)
			}
		}
	}

	addOutputs(lease.GetInputs())
	for _, table := range lease.GetTableOutputs() {
		addOutputs(table.GetOutputs())
	}
	return servers
}

// CrossesNetwork reports whether the attempt's output may be sent to another machine, which makes it worth
// compressing.
func (a *AttemptStore) CrossesNetwork() bool {
	return store.CrossesNetwork(a.Store) || (a.partner != nil && a.server.config.mayHaveRemotePeers())
}

// Create writes the attempt's output to this worker's disk and to the partner together. If either of them fails, the
// output goes to the store instead, and the attempt still succeeds.
func (a *AttemptStore) Create(ctx context.Context, name string, content io.Reader) error {
	if a.partner == nil {
		return a.Store.Create(ctx, name, content)
	}

	w, err := a.server.createFile(&outputFile{objectName: name, leaseForUpload: remote.LeaseFromContext(ctx)})
	if err != nil {
		// If the attempt needs the worker's folder for anything else, it will report the error itself.
		return a.Store.Create(ctx, name, content)
	}
	defer w.diskFile.Close()

	fallback, err := a.writeToDiskAndPartner(ctx, w, content)
	a.isOutputLocal = err == nil && fallback == nil
	if a.isOutputLocal {
		return nil
	}
	defer a.server.DropOutputs(name) // deferred, because fallback reads from the file
	if err != nil {
		return err
	}
	return a.Store.Create(ctx, name, fallback)
}

// writeToDiskAndPartner writes the content to this worker's disk and to the partner. If either copy can't be kept, it
// returns a fallback reader, which yields the whole content again. It returns an error only if the content can't be
// read.
func (a *AttemptStore) writeToDiskAndPartner(ctx context.Context, w *fileWriter, content io.Reader) (fallback io.Reader, _ error) {
	ctx, abort := context.WithCancel(ctx)
	defer abort()

	partner := a.connectToPeer(peerKey{address: a.partner.Address, incarnation: a.partner.Incarnation, isForPartnerCopies: true})
	sender := startPartnerCopySender(ctx, partner, w.file.objectName, w.diskFile)
	written, unwritten, err := w.copyUntilDiskFull(content, sender.notifyFileSize)
	if err != nil {
		return nil, err
	}
	onDisk := io.NewSectionReader(w.diskFile, 0, written)
	if unwritten != nil {
		return io.MultiReader(onDisk, unwritten), nil
	}

	if !partner.isLoopback { // count the remaining time as waiting for the network
		defer netwait.Begin(ctx, netwait.Worker)()
		defer a.peerReadWaits.beginWait(a.partner.Worker)()
	}
	if err := sender.finish(); err != nil {
		a.server.config.Logger.Debug("an output goes to the store, because its copy has failed", "partner", a.partner.Worker, "error", err)
		a.isPartnerUnreachable = partner.isConnectionError(err)
		return onDisk, nil
	}
	if err := a.server.commitFile(w.file); err != nil {
		return onDisk, nil
	}
	return nil, nil
}

// Delete removes the attempt's output. The coordinator has the partner's copy deleted.
func (a *AttemptStore) Delete(ctx context.Context, name string) error {
	a.server.DropOutputs(name)
	return a.Store.Delete(ctx, name) // delete it from the store too, in case it was moved there
}

// AddShuffleServersToOutcome records in a successful attempt's outcome which workers hold its output, and which worker
// it could not reach.
func (a *AttemptStore) AddShuffleServersToOutcome(outcome *workpb.Outcome) {
	outcome.UnreachablePartner = a.firstUnconnectableServer()
	if a.isOutputLocal && outcome.GetOutput().GetObject() != "" {
		outcome.Output.ShuffleServer = &workpb.ShuffleServer{
			Address:     a.server.AdvertisedAddress(),
			Incarnation: a.server.config.Incarnation,
		}
		outcome.Output.Partner = a.partner
	}
}

// firstUnconnectableServer returns a worker to which the attempt could not connect, or nil. Readers must report a
// closed port too, because a producer that waits for its partner usually loses to a speculative attempt before it can
// do so.
func (a *AttemptStore) firstUnconnectableServer() *workpb.ShuffleServer {
	if a.isPartnerUnreachable {
		return a.partner
	}
	for _, servers := range a.serversByInput {
		for _, from := range servers {
			if p := a.peers[peerKeyForReads(from)]; p != nil && p.hasFailedToConnect() {
				return from
			}
		}
	}
	return nil
}

// Read reads an object from its producer, then from the partner, and then from the store, each time continuing where
// the previous source has failed. A copy on this worker's own disk comes first.
func (a *AttemptStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	servers := slices.Clone(a.serversByInput[name])
	if servers == nil {
		return a.Store.Read(ctx, name, offset, length)
	}
	if last := servers[len(servers)-1]; last.GetWorker() == a.server.config.WorkerName {
		slices.Reverse(servers)
	}

	r := &failoverReader{attemptStore: a, ctx: ctx, object: name, offset: offset, remainingBytes: length, untriedServers: servers}
	if err := r.openNextSource(nil); err != nil {
		return nil, err
	}
	return r, nil
}

// workersWithCopy returns the names of the workers that hold an input.
func (a *AttemptStore) workersWithCopy(object string) (names []string) {
	for _, server := range a.serversByInput[object] {
		names = append(names, server.GetWorker())
	}
	return names
}

// RecordDamagedInput records that an input object is damaged. If workers held the object, it is treated as missing,
// because the store is not at fault. Both workers then migrate their outputs, and only an intact copy reaches the
// store.
func (a *AttemptStore) RecordDamagedInput(object string) {
	if a.serversByInput[object] == nil {
		return
	}
	if a.firstUnreadableInput.CompareAndSwap(nil, &object) {
		a.server.config.Logger.Warn("an output is damaged: check the disks of its shuffle servers",
			"shuffle_servers", a.workersWithCopy(object), "object", object)
	}
}

// UnreachableWorkers returns the shuffle servers that the attempt couldn't read from, for
// Outcome.unreachable_shuffle_servers. It returns nil if no input was missing. Callers can't get this from a read's
// error, because DuckDB may reword errors. The list includes every shuffle server that has failed, so that the job
// waits for all of them at once and not for one after another.
func (a *AttemptStore) UnreachableWorkers(ctx context.Context) []string {
	unreadable := a.firstUnreadableInput.Load()
	if unreadable == nil {
		return nil
	}

	names := a.workersWithCopy(*unreadable)
	for _, servers := range a.serversByInput {
		for _, from := range servers {
			peer := a.peers[peerKeyForReads(from)]
			if peer == nil || slices.Contains(names, from.GetWorker()) {
				continue
			}
			if peer.awaitDialAndCheckBroken(ctx) {
				names = append(names, from.GetWorker())
			}
		}
	}
	return names
}
