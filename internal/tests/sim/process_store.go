package sim

import (
	"errors"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/log/consensus"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file simulates the store. An operation of the log takes effect after one delay and usually responds after
// another, so other events can intervene on either side. The checker sees each log entry and snapshot at the moment
// when it is written. Batch outputs are simply entries in a map, which workers access without delays or faults.

// fakeStore is the simulated store. During faults it is sometimes slow, fails, reports an error after
// it succeeded, or writes late.
type fakeStore struct {
	w          *world
	logObjects map[string][]byte // entries and snapshots
	outputs    map[string][]byte
}

var errInjectedStoreFailure = errors.New("the store fails")

// afterLatency runs a function after the store's delay.
func (s *fakeStore) afterLatency(do func()) {
	d := s.w.randDuration(0, s.w.params.maxStoreLatency)
	if s.w.faultOccurs(s.w.params.storeLagChance) {
		d = s.w.randDuration(0, 10*time.Second)
	}
	s.w.scheduleAfter(d, do)
}

func (s *fakeStore) drawFailure() bool { return s.w.faultOccurs(s.w.params.storeFailureChance) }

// executeLogOrder carries out an order of a coordinator's log. The order completes even if the coordinator dies.
func (s *fakeStore) executeLogOrder(o consensus.Order, respond func(consensus.StoreResult)) {
	switch o := o.(type) {
	case consensus.CreateEntry:
		s.createLogEntry(o, func(err error) { respond(consensus.EntryCreated{Err: err}) })
	case consensus.FetchEntries:
		s.afterLatency(func() { a := s.fetchLogEntries(o); s.afterLatency(func() { respond(a) }) })
	case consensus.ListLog:
		s.afterLatency(func() { a := s.listLog(o); s.afterLatency(func() { respond(a) }) })
	case consensus.LoadSnapshot:
		s.afterLatency(func() {
			a := consensus.SnapshotLoaded{Data: s.logObjects[o.Snapshot.ObjectName()]}
			if a.Data == nil || s.drawFailure() {
				a = consensus.SnapshotLoaded{Err: errInjectedStoreFailure}
			}
			respond(a)
		})
	case consensus.SaveSnapshot:
		s.afterLatency(func() {
			// Read the snapshot only after the delay. The ledger may have changed meanwhile, which must not affect
			// the snapshot.
			snapshot := o.BuildSnapshot()
			err := errInjectedStoreFailure
			if !s.drawFailure() {
				data, _ := io.ReadAll(snapshot.Encode())
				s.logObjects[snapshot.SnapshotRef().ObjectName()] = data
				err = nil
				s.w.checker.checkSnapshot(snapshot)
			}
			s.afterLatency(func() { respond(snapshot.SaveResult(err)) })
		})
	case consensus.CompactLog:
		s.afterLatency(func() {
			maps.DeleteFunc(s.logObjects, func(name string, _ []byte) bool { return o.ShouldDelete(name) })
		})
	}
}

// createLogEntry writes a log entry, unless an entry with its number exists.
func (s *fakeStore) createLogEntry(o consensus.CreateEntry, respond func(error)) {
	write := func() error {
		name := o.Number.ObjectName()
		if s.logObjects[name] != nil {
			return errInjectedStoreFailure
		}
		s.logObjects[name] = o.Data
		s.w.checker.checkLogEntry(o.Number, o.Data)
		return nil
	}
	switch {
	case s.drawFailure(): // the request is lost
		s.afterLatency(func() { respond(errInjectedStoreFailure) })
	case s.drawFailure(): // the call returns an error, but the write may still take effect later
		s.afterLatency(func() { write() })
		s.afterLatency(func() { respond(errInjectedStoreFailure) })
	default:
		s.afterLatency(func() { err := write(); s.afterLatency(func() { respond(err) }) })
	}
}

func (s *fakeStore) fetchLogEntries(o consensus.FetchEntries) (a consensus.EntriesFetched) {
	for i := range o.Count {
		data := s.logObjects[(o.From + consensus.EntryNumber(i)).ObjectName()]
		if data == nil {
			break
		}
		a.Entries = append(a.Entries, data)
	}
	if s.drawFailure() {
		return consensus.EntriesFetched{Err: errInjectedStoreFailure}
	}
	return a
}

func (s *fakeStore) listLog(o consensus.ListLog) (a consensus.LogListed) {
	// The names of entries sort by number. Parsing is slow, so skip the names that can't be part of the response.
	after := o.AfterEntry.ObjectName()
	var names []string
	for name := range s.logObjects { // sorted below
		if name > after || strings.HasPrefix(name, consensus.SnapshotPrefix) {
			names = append(names, name)
		}
	}
	slices.Sort(names)

	for _, name := range names {
		if strings.HasPrefix(name, consensus.SnapshotPrefix) {
			if r, is := consensus.ParseSnapshotName(name); is {
				a.Snapshots = append(a.Snapshots, r)
			}
		} else if a.NextEntry == 0 {
			a.NextEntry, _ = consensus.ParseEntryName(name)
		}
	}
	if s.drawFailure() {
		return consensus.LogListed{Err: errInjectedStoreFailure}
	}
	return a
}

// deleteOutputsWithPrefix deletes the outputs with a prefix.
func (s *fakeStore) deleteOutputsWithPrefix(prefix string) {
	maps.DeleteFunc(s.outputs, func(name string, _ []byte) bool { return strings.HasPrefix(name, prefix) })
}

// readChunks returns the chunks of an output, and whether it exists.
func (s *fakeStore) readChunks(o *workpb.Output) ([]outputChunk, bool) {
	if o.GetObject() == "" {
		return decodeChunks(o.GetInlineData()), true
	}
	b, exists := s.outputs[o.Object]
	// The output was written to a worker. unreachableInputServers decides whether that worker can be reached.
	if o.ShuffleServer != nil {
		b, exists = s.w.workerLocalOutputs[o.Object]
	}
	return decodeChunks(b), exists
}
