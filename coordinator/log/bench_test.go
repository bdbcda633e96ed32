package log

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/store"
)

// synced is a store that takes as long as a folder on a local disk: what is
// created is also written aside, synced, linked, and synced with its folder.
type synced struct {
	*store.Memory
	folder string
}

func (s synced) Create(ctx context.Context, name string, content io.Reader) error {
	data, err := io.ReadAll(content)
	if err != nil {
		return err
	}
	aside, err := os.CreateTemp(s.folder, "new")
	if err != nil {
		return err
	}
	_, err = aside.Write(data)
	err = errors.Join(err, aside.Sync(), aside.Close(), os.Link(aside.Name(), filepath.Join(s.folder, filepath.Base(name))))
	folder, openErr := os.Open(s.folder)
	if err = errors.Join(err, openErr); err != nil {
		return err
	}
	defer folder.Close()
	if err := errors.Join(folder.Sync(), os.Remove(aside.Name())); err != nil {
		return err
	}
	return s.Memory.Create(ctx, name, bytes.NewReader(data))
}

func eachStore(b *testing.B, run func(*testing.B, store.Store)) {
	b.Run("memory", func(b *testing.B) { run(b, store.NewMemory()) })
	b.Run("folder", func(b *testing.B) { run(b, synced{store.NewMemory(), b.TempDir()}) })
}

// leader is an owner without a ledger.
type leader struct {
	*Log
	leads   bool
	durable Mark
}

func lead(b *testing.B, s store.Store) *leader {
	l, err := Open(s, Options{Writer: "a", SnapshotBytes: 16 << 20})
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(l.Close)
	l.Lead(0)
	o := &leader{Log: l}
	for !o.leads {
		<-l.Ready()
		o.turn()
	}
	return o
}

func (l *leader) turn() {
	for _, n := range l.Turn() {
		switch n := n.(type) {
		case Leading:
			l.leads = true
		case Durable:
			l.durable = n.Mark
		}
	}
	if l.WantsSnapshot() {
		l.Snapshot(func() []byte { return make([]byte, 1<<20) })
	}
}

func (l *leader) await(mark Mark) {
	for l.durable < mark {
		<-l.Ready()
		l.turn()
	}
}

// BenchmarkAppend: facts come one by one, and nobody waits for a single one.
func BenchmarkAppend(b *testing.B) {
	eachStore(b, func(b *testing.B, s store.Store) {
		l, fact := lead(b, s), make([]byte, 100)
		for b.Loop() {
			l.Append(fact)
			select {
			case <-l.Ready():
				l.turn()
			default:
			}
		}
		l.await(l.Promise())
		b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "facts/s")
		b.ReportMetric(float64(b.N)/float64(l.durable), "facts/entry")
	})
}

// BenchmarkPromise: each fact is waited for.
func BenchmarkPromise(b *testing.B) {
	eachStore(b, func(b *testing.B, s store.Store) {
		l, fact := lead(b, s), make([]byte, 100)
		for b.Loop() {
			l.Append(fact)
			l.await(l.Promise())
		}
	})
}
