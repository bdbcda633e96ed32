package consensus

import (
	"errors"
	"io"
	"slices"
	"strings"
	"time"
)

var errInjected = errors.New("fault")

// execute carries out an order after a delay, and answers unless the process has crashed.
func (w *world) execute(p *simProcess, o Order) {
	incarnation := p.incarnation
	answer := func(a StoreResult) { p.whenRunning(incarnation, func() { p.step(a) }) }
	switch o := o.(type) {
	case CreateEntry:
		w.logf("p%d creates %d", p.id, o.Number)
		w.create(o, func(err error) { answer(EntryCreated{Err: err}) })
	case FetchEntries:
		w.fetch(o, func(a EntriesFetched) { answer(a) })
	case ListLog:
		w.listLog(o, func(a LogListed) { answer(a) })
	case LoadSnapshot:
		w.afterStoreLatency(func() {
			data, ok := w.store[o.Snapshot.ObjectName()]
			if !ok || w.rollFault(20) {
				answer(SnapshotLoaded{Err: errInjected})
				return
			}
			w.checker.coverage.restored++
			answer(SnapshotLoaded{Data: data})
		})
	case SaveSnapshot:
		s := o.BuildSnapshot()
		w.save(s, func(err error) { answer(s.SaveResult(err)) })
	case CompactLog:
		w.afterStoreLatency(func() { p.whenRunning(incarnation, func() { w.compactLog(o) }) })
	}
}

// afterStoreLatency runs a function after the store's random latency.
func (w *world) afterStoreLatency(do func()) {
	d := w.storeLatency
	if w.rollFault(30) {
		d = 30 * time.Second
	}
	w.after(w.randomDuration(d), do)
}

// create writes an entry. The request or its answer may be lost, and the request may arrive twice.
func (w *world) create(o CreateEntry, answer func(error)) {
	write := func() error {
		if _, ok := w.store[o.Number.ObjectName()]; ok {
			return errInjected
		}
		w.store[o.Number.ObjectName()] = o.Data
		w.checker.checkCreatedEntry(o.Number, o.Data)
		return nil
	}
	switch {
	case w.rollFault(20): // the request is lost
		w.afterStoreLatency(func() { answer(errInjected) })
	case w.rollFault(20): // the caller gets an error, but the request still arrives
		w.afterStoreLatency(func() { write() })
		w.afterStoreLatency(func() { answer(errInjected) })
	case w.rollFault(20): // the store's client retries
		w.afterStoreLatency(func() { write(); w.afterStoreLatency(func() { answer(write()) }) })
	default:
		w.afterStoreLatency(func() { err := write(); w.afterStoreLatency(func() { answer(err) }) })
	}
}

// fetch reads the requested entries. Each entry is read at a different simulated time.
func (w *world) fetch(o FetchEntries, answer func(EntriesFetched)) {
	entries, left := make([][]byte, o.Count), o.Count
	for i := range entries {
		w.afterStoreLatency(func() {
			entries[i] = w.store[(o.From + EntryNumber(i)).ObjectName()]
			if left--; left > 0 {
				return
			}
			a := EntriesFetched{Entries: entries}
			if n := slices.IndexFunc(entries, func(e []byte) bool { return e == nil }); n >= 0 {
				a.Entries = entries[:n]
			}
			if w.rollFault(20) {
				a = EntriesFetched{Err: errInjected}
			}
			answer(a)
		})
	}
}

func (w *world) listObjects(prefix string) (names []string) {
	for name := range w.store {
		if strings.HasPrefix(name, prefix) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

func (w *world) listLog(o ListLog, answer func(LogListed)) {
	a := LogListed{}
	w.afterStoreLatency(func() {
		for _, name := range w.listObjects(ObjectPrefix) {
			if n, _ := ParseEntryName(name); n > o.AfterEntry {
				a.NextEntry = n
				break
			}
		}
		w.afterStoreLatency(func() {
			for _, name := range w.listObjects(SnapshotPrefix) {
				r, _ := ParseSnapshotName(name)
				a.Snapshots = append(a.Snapshots, r)
			}
			if w.rollFault(20) {
				a = LogListed{Err: errInjected}
			}
			answer(a)
		})
	})
}

func (w *world) save(s *Snapshot, answer func(error)) {
	if w.rollFault(10) {
		w.afterStoreLatency(func() { answer(errInjected) })
		return
	}
	w.afterStoreLatency(func() {
		data, _ := io.ReadAll(s.Encode())
		w.store[s.SnapshotRef().ObjectName()] = data
		w.checker.checkSnapshot(s)
		w.afterStoreLatency(func() { answer(nil) })
	})
}

// compactLog lists the obsolete objects, and deletes each after its own delay.
func (w *world) compactLog(o CompactLog) {
	w.logf("sweep through %d", o.ThroughEntry)
	for _, name := range slices.DeleteFunc(w.listObjects(""), func(name string) bool { return !o.ShouldDelete(name) }) {
		w.afterStoreLatency(func() {
			delete(w.store, name)
			w.checker.coverage.deleted++
		})
	}
}

// damageRandomObject damages an object: it flips a bit, truncates the object, or deletes it. It never deletes the
// newest entry or the first entry of a term, because such a loss can't be detected.
func (w *world) damageRandomObject() {
	w.after(w.randomDuration(time.Minute), w.damageRandomObject)
	names := w.listObjects("")
	if len(names) == 0 || w.faultsDisabled {
		return
	}
	name := names[w.IntN(len(names))]
	data := slices.Clone(w.store[name])
	if len(data) == 0 {
		return
	}
	n, _ := ParseEntryName(name)
	switch e, _ := DecodeEntry(data); {
	case w.IntN(3) == 0:
		data = data[:w.IntN(len(data))]
	case w.IntN(2) == 0 && e != nil && e.Kind != KindTermStart && int(n) < len(w.checker.entries):
		w.logf("%s is lost", name)
		delete(w.store, name)
		return
	default:
		data[w.IntN(len(data))] ^= 1 << w.IntN(8)
	}
	w.logf("%s is damaged", name)
	w.store[name] = data
}
