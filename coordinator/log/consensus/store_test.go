package consensus

import (
	"errors"
	"io"
	"slices"
	"strings"
	"time"
)

var errFault = errors.New("fault")

// obey carries out an order, sooner or later, and answers if the process lives.
func (w *world) obey(p *proc, o Order) {
	life := p.life
	answer := func(a Answer) { p.awake(life, func() { p.step(a) }) }
	switch o := o.(type) {
	case Create:
		w.say("p%d creates %d", p.id, o.Number)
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
			w.book.seen.restored++
			answer(Loaded{Data: data})
		})
	case Save:
		s := o.Snapshot()
		w.save(s, func(err error) { answer(s.Saved(err)) })
	case Sweep:
		w.later(func() { p.awake(life, func() { w.sweep(o) }) })
	}
}

// later is when the store gets to something.
func (w *world) later(do func()) {
	d := 60 * time.Millisecond
	if w.fails(30) {
		d = 30 * time.Second
	}
	w.after(w.upTo(d), do)
}

// create makes an entry, before or after or without telling so, and perhaps twice.
func (w *world) create(o Create, answer func(error)) {
	land := func() error {
		if _, ok := w.store[o.Number.Object()]; ok {
			return errFault
		}
		w.store[o.Number.Object()] = o.Data
		w.book.made(o.Number, o.Data)
		return nil
	}
	switch {
	case w.fails(20): // it never arrives
		w.later(func() { answer(errFault) })
	case w.fails(20): // the answer is lost, and it may yet arrive
		w.later(func() { land() })
		w.later(func() { answer(errFault) })
	case w.fails(20): // a client in between tries twice
		w.later(func() { land(); w.later(func() { answer(land()) }) })
	default:
		w.later(func() { err := land(); w.later(func() { answer(err) }) })
	}
}

// fetch reads each entry at a time of its own.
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
		w.book.kept(s)
		w.later(func() { answer(nil) })
	})
}

// sweep lists what is to go, and then deletes it, each when the store gets to it.
func (w *world) sweep(o Sweep) {
	w.say("sweep through %d", o.Through)
	for _, name := range slices.DeleteFunc(w.names(""), func(name string) bool { return !o.Needless(name) }) {
		w.later(func() {
			delete(w.store, name)
			w.book.seen.deleted++
		})
	}
}

// harm damages an object: a bit turns, its end is lost, or all of it. Two things
// must not be lost, or nobody could tell: the newest entry, and those that begin
// terms.
func (w *world) harm() {
	w.after(w.upTo(time.Minute), w.harm)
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
	case w.IntN(2) == 0 && e != nil && e.Kind != TermBegan && int(n) < len(w.book.entries):
		w.say("%s is lost", name)
		delete(w.store, name)
		return
	default:
		data[w.IntN(len(data))] ^= 1 << w.IntN(8)
	}
	w.say("%s is damaged", name)
	w.store[name] = data
}
