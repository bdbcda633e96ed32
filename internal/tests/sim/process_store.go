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

// store is the simulated store. During faults it is sometimes slow, fails, reports an error after
// it succeeded, or writes late.
type store struct {
	w       *world
	log     map[string][]byte // entries and snapshots
	outputs map[string][]byte
}

var errStore = errors.New("the store fails")

// soon runs a function after the store's delay.
func (s *store) soon(do func()) {
	d := s.w.between(0, s.w.params.storeLatency)
	if s.w.fails(s.w.params.storeLags) {
		d = s.w.between(0, 10*time.Second)
	}
	s.w.after(d, do)
}

func (s *store) fails() bool { return s.w.fails(s.w.params.storeFails) }

// do carries out an order of a coordinator's log. The order completes even if the coordinator dies.
func (s *store) do(o consensus.Order, answer func(consensus.StoreResult)) {
	switch o := o.(type) {
	case consensus.CreateEntry:
		s.create(o, func(err error) { answer(consensus.EntryCreated{Err: err}) })
	case consensus.FetchEntries:
		s.soon(func() { a := s.fetch(o); s.soon(func() { answer(a) }) })
	case consensus.ListLog:
		s.soon(func() { a := s.look(o); s.soon(func() { answer(a) }) })
	case consensus.LoadSnapshot:
		s.soon(func() {
			a := consensus.SnapshotLoaded{Data: s.log[o.Snapshot.ObjectName()]}
			if a.Data == nil || s.fails() {
				a = consensus.SnapshotLoaded{Err: errStore}
			}
			answer(a)
		})
	case consensus.SaveSnapshot:
		s.soon(func() {
			// Read the snapshot only after the delay. The ledger may have changed meanwhile, which must not affect
			// the snapshot.
			snapshot := o.BuildSnapshot()
			err := errStore
			if !s.fails() {
				data, _ := io.ReadAll(snapshot.Encode())
				s.log[snapshot.SnapshotRef().ObjectName()] = data
				err = nil
				s.w.checker.checkSnapshot(snapshot)
			}
			s.soon(func() { answer(snapshot.SaveResult(err)) })
		})
	case consensus.CompactLog:
		s.soon(func() { maps.DeleteFunc(s.log, func(name string, _ []byte) bool { return o.ShouldDelete(name) }) })
	}
}

// create writes a log entry, unless an entry with its number exists.
func (s *store) create(o consensus.CreateEntry, answer func(error)) {
	land := func() error {
		name := o.Number.ObjectName()
		if s.log[name] != nil {
			return errStore
		}
		s.log[name] = o.Data
		s.w.checker.checkEntry(o.Number, o.Data)
		return nil
	}
	switch {
	case s.fails(): // the request is lost
		s.soon(func() { answer(errStore) })
	case s.fails(): // the call returns an error, but the write may still take effect later
		s.soon(func() { land() })
		s.soon(func() { answer(errStore) })
	default:
		s.soon(func() { err := land(); s.soon(func() { answer(err) }) })
	}
}

func (s *store) fetch(o consensus.FetchEntries) (a consensus.EntriesFetched) {
	for i := range o.Count {
		data := s.log[(o.From + consensus.EntryNumber(i)).ObjectName()]
		if data == nil {
			break
		}
		a.Entries = append(a.Entries, data)
	}
	if s.fails() {
		return consensus.EntriesFetched{Err: errStore}
	}
	return a
}

func (s *store) look(o consensus.ListLog) (a consensus.LogListed) {
	for _, name := range slices.Sorted(maps.Keys(s.log)) {
		if n, is := consensus.ParseEntryName(name); is && n > o.AfterEntry && a.NextEntry == 0 {
			a.NextEntry = n
		}
		if r, is := consensus.ParseSnapshotName(name); is {
			a.Snapshots = append(a.Snapshots, r)
		}
	}
	if s.fails() {
		return consensus.LogListed{Err: errStore}
	}
	return a
}

// drop deletes the outputs with a prefix.
func (s *store) drop(prefix string) {
	maps.DeleteFunc(s.outputs, func(name string, _ []byte) bool { return strings.HasPrefix(name, prefix) })
}

// read returns the pieces of an output, and whether it exists.
func (s *store) read(o *workpb.Output) ([]piece, bool) {
	if o.GetObject() == "" {
		return decodePieces(o.GetInlineData()), true
	}
	b, exists := s.outputs[o.Object]
	// The output was written to a worker. missedShuffleServers decides whether that worker can be reached.
	if o.ShuffleServer != nil {
		b, exists = s.w.held[o.Object]
	}
	return decodePieces(b), exists
}
