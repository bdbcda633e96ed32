package log

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// fsyncingStore is a memory store with the latency of a local folder. To get that latency, its Create method also does
// real disk I/O: it writes, syncs and links a temporary file, and then syncs the folder.
type fsyncingStore struct {
	*store.Memory
	folder string
}

func (s fsyncingStore) Create(ctx context.Context, name string, content io.Reader) error {
	data, err := io.ReadAll(content)
	if err != nil {
		return err
	}
	temp, err := os.CreateTemp(s.folder, "new")
	if err != nil {
		return err
	}
	_, err = temp.Write(data)
	err = errors.Join(err, temp.Sync(), temp.Close(), os.Link(temp.Name(), filepath.Join(s.folder, filepath.Base(name))))
	folder, openErr := os.Open(s.folder)
	if err = errors.Join(err, openErr); err != nil {
		return err
	}
	defer folder.Close()
	if err := errors.Join(folder.Sync(), os.Remove(temp.Name())); err != nil {
		return err
	}
	return s.Memory.Create(ctx, name, bytes.NewReader(data))
}

func eachStore(b *testing.B, run func(*testing.B, store.Store)) {
	b.Run("memory", func(b *testing.B) { run(b, store.NewMemory()) })
	b.Run("folder", func(b *testing.B) { run(b, fsyncingStore{store.NewMemory(), b.TempDir()}) })
}

// benchLeader owns a log, as the coordinator's event loop does, but has no ledger.
type benchLeader struct {
	*Log
	isLeader         bool
	lastDurableEntry consensus.EntryNumber
}

func newBenchLeader(b *testing.B, s store.Store) *benchLeader {
	l, err := Open(s, Options{WriterAddress: "a", MinBytesBetweenSnapshots: 16 << 20})
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(l.Close)
	l.RequestLeadership(0)
	o := &benchLeader{Log: l}
	for !o.isLeader {
		<-l.Ready()
		o.handleNotifications()
	}
	return o
}

func (l *benchLeader) handleNotifications() {
	for _, n := range l.Advance() {
		switch n := n.(type) {
		case consensus.BecameLeader:
			l.isLeader = true
		case consensus.EntryDurable:
			l.lastDurableEntry = n.Number
		}
	}
	if l.WantsSnapshot() {
		l.RequestSnapshot(func() []byte { return make([]byte, 1<<20) })
	}
}

func (l *benchLeader) awaitDurable(mark consensus.EntryNumber) {
	for l.lastDurableEntry < mark {
		<-l.Ready()
		l.handleNotifications()
	}
}

// BenchmarkAppend appends single facts, and waits only for the last.
func BenchmarkAppend(b *testing.B) {
	eachStore(b, func(b *testing.B, s store.Store) {
		l, fact := newBenchLeader(b, s), make([]byte, 100)
		for b.Loop() {
			l.Append(fact)
			select {
			case <-l.Ready():
				l.handleNotifications()
			default:
			}
		}
		l.awaitDurable(l.Barrier())
		b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "facts/s")
		b.ReportMetric(float64(b.N)/float64(l.lastDurableEntry), "facts/entry")
	})
}

// BenchmarkBarrier appends single facts, and waits until each fact is durable.
func BenchmarkBarrier(b *testing.B) {
	eachStore(b, func(b *testing.B, s store.Store) {
		l, fact := newBenchLeader(b, s), make([]byte, 100)
		for b.Loop() {
			l.Append(fact)
			l.Hurry()
			l.awaitDurable(l.Barrier())
		}
	})
}
