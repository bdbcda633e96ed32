package consensus

import (
	"errors"
	"io"
	"slices"
	"strings"
	"time"
)

var errFault = errors.New("fault")

// execute carries out an order after a delay, and answers unless the process has crashed.
func (w *world) execute(p *proc, o Order) {
	incarnation := p.incarnation
	answer := func(a Answer) { p.whenRunning(incarnation, func() { p.step(a) }) }
	switch o := o.(type) {
	case Create:
		w.logf("p%d creates %d", p.id, o.Number)
		w.create(o, func(err error) { answer(Created{Err: err}) })
	case Fetch:
		w.fetch(o, func(a Fetched) { answer(a) })
	case Look:
		w.look(o, func(a Looked) { answer(a) })
	case Load:
		w.later(func() {
			data, ok := w.store[o.Snapshot.Object()]
			if !ok || w.fails(20) {
				answer(Loaded{Err: errFault})
				return
			}
			w.checker.seen.restored++
			answer(Loaded{Data: data})
		})
	case Save:
		s := o.Snapshot()
		w.save(s, func(err error) { answer(s.Saved(err)) })
	case Sweep:
		w.later(func() { p.whenRunning(incarnation, func() { w.sweep(o) }) })
	}
}

// later runs a function after the store's random latency.
func (w *world) later(do func()) {
	d := 60 * time.Millisecond
	if w.fails(30) {
		d = 30 * time.Second
	}
	w.after(w.upTo(d), do)
}

// create writes an entry. The request or its answer may be lost, and the request may arrive twice.
func (w *world) create(o Create, answer func(error)) {
	write := func() error {
		if _, ok := w.store[o.Number.Object()]; ok {
			return errFault
		}
		w.store[o.Number.Object()] = o.Data
		w.checker.created(o.Number, o.Data)
		return nil
	}
	switch {
	case w.fails(20): // the request is lost
		w.later(func() { answer(errFault) })
	case w.fails(20): // the caller gets an error, but the request still arrives
		w.later(func() { write() })
		w.later(func() { answer(errFault) })
	case w.fails(20): // the store's client retries
		w.later(func() { write(); w.later(func() { answer(write()) }) })
	default:
		w.later(func() { err := write(); w.later(func() { answer(err) }) })
	}
}

// fetch reads the requested entries. Each entry is read at a different simulated time.
func (w *world) fetch(o Fetch, answer func(Fetched)) {
	entries, left := make([][]byte, o.Count), o.Count
	for i := range entries {
		w.later(func() {
			entries[i] = w.store[(o.From + Number(i)).Object()]
			if left--; left > 0 {
				return
			}
			a := Fetched{Entries: entries}
			if n := slices.IndexFunc(entries, func(e []byte) bool { return e == nil }); n >= 0 {
				a.Entries = entries[:n]
			}
			if w.fails(20) {
				a = Fetched{Err: errFault}
			}
			answer(a)
		})
	}
}

func (w *world) names(prefix string) (names []string) {
	for name := range w.store {
		if strings.HasPrefix(name, prefix) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

func (w *world) look(o Look, answer func(Looked)) {
	a := Looked{}
	w.later(func() {
		for _, name := range w.names(Prefix) {
			if n, _ := ParseEntry(name); n > o.After {
				a.Next = n
				break
			}
		}
		w.later(func() {
			for _, name := range w.names(SnapshotPrefix) {
				r, _ := ParseRef(name)
				a.Snapshots = append(a.Snapshots, r)
			}
			if w.fails(20) {
				a = Looked{Err: errFault}
			}
			answer(a)
		})
	})
}

func (w *world) save(s *Snapshot, answer func(error)) {
	if w.fails(10) {
		w.later(func() { answer(errFault) })
		return
	}
	w.later(func() {
		data, _ := io.ReadAll(s.Content())
		w.store[s.Ref().Object()] = data
		w.checker.saved(s)
		w.later(func() { answer(nil) })
	})
}

// sweep lists the obsolete objects, and deletes each after its own delay.
func (w *world) sweep(o Sweep) {
	w.logf("sweep through %d", o.Through)
	for _, name := range slices.DeleteFunc(w.names(""), func(name string) bool { return !o.Needless(name) }) {
		w.later(func() {
			delete(w.store, name)
			w.checker.seen.deleted++
		})
	}
}

// corrupt damages an object: it flips a bit, truncates the object, or deletes it. It never deletes the newest
// entry or the first entry of a term, because such a loss can't be detected.
func (w *world) corrupt() {
	w.after(w.upTo(time.Minute), w.corrupt)
	names := w.names("")
	if len(names) == 0 || w.calm {
		return
	}
	name := names[w.IntN(len(names))]
	data := slices.Clone(w.store[name])
	if len(data) == 0 {
		return
	}
	n, _ := ParseEntry(name)
	switch e, _ := DecodeEntry(data); {
	case w.IntN(3) == 0:
		data = data[:w.IntN(len(data))]
	case w.IntN(2) == 0 && e != nil && e.Kind != TermBegan && int(n) < len(w.checker.entries):
		w.logf("%s is lost", name)
		delete(w.store, name)
		return
	default:
		data[w.IntN(len(data))] ^= 1 << w.IntN(8)
	}
	w.logf("%s is damaged", name)
	w.store[name] = data
}
