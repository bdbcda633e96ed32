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

// synced is a memory store with the latency of a local folder. To get that latency, its Create method also does
// real disk I/O: it writes, syncs and links a temporary file, and then syncs the folder.
type synced struct {
	*store.Memory
	folder string
}

func (s synced) Create(ctx context.Context, name string, content io.Reader) error {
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
	b.Run("folder", func(b *testing.B) { run(b, synced{store.NewMemory(), b.TempDir()}) })
}

// leader owns a log, as the coordinator's owner goroutine does, but has no ledger.
type leader struct {
	*Log
	leads   bool
	durable consensus.Number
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
		case consensus.Leading:
			l.leads = true
		case consensus.Durable:
			l.durable = n.Mark
		}
	}
	if l.WantsSnapshot() {
		l.Snapshot(func() []byte { return make([]byte, 1<<20) })
	}
}

func (l *leader) await(mark consensus.Number) {
	for l.durable < mark {
		<-l.Ready()
		l.turn()
	}
}

// BenchmarkAppend appends single facts, and waits only for the last.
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
		l.await(l.Barrier())
		b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "facts/s")
		b.ReportMetric(float64(b.N)/float64(l.durable), "facts/entry")
	})
}

// BenchmarkBarrier appends single facts, and waits until each fact is durable.
func BenchmarkBarrier(b *testing.B) {
	eachStore(b, func(b *testing.B, s store.Store) {
		l, fact := lead(b, s), make([]byte, 100)
		for b.Loop() {
			l.Append(fact)
			l.await(l.Barrier())
		}
	})
}
