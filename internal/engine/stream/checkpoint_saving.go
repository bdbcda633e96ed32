package stream

import (
	"cmp"
	"context"
	"io"
	"sync"
	"time"

	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/stream/keyed"
)

// frozen is a function that writes a snapshot of the state. It must be called exactly once, before the state is
// closed. It may run in another goroutine while the state changes.
type frozen func(to io.Writer) error

// freeze takes a snapshot of the state without copying it. The snapshot has the keys of DISTINCT, if any, and then
// the rows as an Arrow stream. The rows of pending groups come first, in batches of their own.
func (k *kept) freeze(ctx context.Context) (frozen, error) {
	writeSeen := func(io.Writer) error { return nil }
	if k.seen != nil {
		writeSeen = k.seen.Snapshot()
	}
	parts, release, err := k.freezeRows(ctx)
	return func(to io.Writer) error {
		defer release()
		if err := writeSeen(to); err != nil {
			return err
		}
		return writeRows(to, parts)
	}, err
}

func (k *kept) freezeRows(ctx context.Context) (parts []processor.Records, release func(), _ error) {
	if k.groups != nil {
		if !k.pending {
			k.groups.Commit()
		}
		return []processor.Records{k.groups.Pending(keyed.Forever), k.groups.Written()}, func() {}, nil
	}
	db, release, err := k.db.Snapshot(ctx, "kept")
	then := &kept{db: db}
	if k.pending {
		return []processor.Records{then.query(ctx, k.from(ofPending)), then.query(ctx, k.from(ofWritten))}, release, err
	}
	return []processor.Records{then.all(ctx)}, release, err
}

func writeRows(to io.Writer, parts []processor.Records) error {
	w := ipc.NewWriter(to)
	for _, part := range parts {
		for batch, err := range part {
			if err == nil {
				err = w.Write(batch)
			}
			if err != nil {
				return err
			}
		}
	}
	return w.Close()
}

// size counts the rows and keys of a state, which may be nil.
func (k *kept) size() int64 {
	switch {
	case k == nil:
		return 0
	case k.seen == nil:
		return k.rows
	}
	return k.rows + k.seen.Size().Rows
}

// holdsResultsUp reports whether the state is so large that writing a checkpoint would delay the results. The
// checkpoint is then written in the background, while the stream continues.
func (l *lease) holdsResultsUp() bool {
	live := l.catchUpTo == nil && !l.prepares() && !l.dryRun
	mustWait := l.gathers() || l.savesFirst()
	return live && !mustWait && l.kept.size() >= largeRows
}

// saveWhileFollowing writes a checkpoint in the background, and processes new records meanwhile. After a crash, a
// new driver replays these records, as it does for all records between a checkpoint and the sink's committed offsets.
func (l *lease) saveWhileFollowing(to io.Writer) (err error) {
	write, err := l.beginSave(l.ctx, to)
	if err != nil {
		return err
	}
	written := make(chan error, 1)
	finish := l.a.FinishOutput
	go func() {
		written <- chain.Caught(func() error {
			if err := write(to); err != nil || finish == nil {
				return err
			}
			return finish()
		})
		l.crew.post(func() {}) // wakes the driver from its wait
	}()
	defer func() { err = cmp.Or(err, <-written) }()
	l.saving = true
	l.postponeReports()
	for {
		if err := l.advance(); err != nil || len(written) > 0 {
			return err
		}
		size, _, ended, failure := l.buffer.Waiting()
		switch empty := l.crew.queue.Len() == 0 && size == 0; {
		case failure != nil, l.halted(), empty && ended: // stop following; the next lease handles the failure, the halt or the end
			return nil
		case empty:
			if err := l.idle(); err != nil {
				return err
			}
		}
		now := time.Now()
		if err := l.wait(now, l.feed(now), l.epochDue()); err != nil {
			return err
		}
	}
}

// postponed holds the counts and bad records for input that a lease processed while its checkpoint was being
// written. That input is not part of the checkpoint, so the driver's next lease reports them. After a crash, the
// new driver finds them again in its replay.
type postponed struct {
	lock           sync.Mutex
	records, bytes int64
	answer         answer
}

func (l *lease) postponeReports() {
	p := &postponed{answer: answer{counters: map[string]int64{}}}
	l.postponed = p
	l.a = new(*l.a)
	// Read needs no lock, because no step calls it.
	l.a.Read = func(records, bytes int64) {
		p.records += records
		p.bytes += bytes
	}
	l.a.Count = func(name string, delta int64) {
		p.lock.Lock()
		defer p.lock.Unlock()
		p.answer.counters[name] += delta
	}
	l.a.Note = func(n *pb.Note) {
		p.lock.Lock()
		defer p.lock.Unlock()
		p.answer.notes = note.Gather(p.answer.notes, n)
	}
	if l.a.MaySkip {
		l.a.Skip = func(bad *processor.BadRecord) error {
			p.lock.Lock()
			defer p.lock.Unlock()
			p.answer.bad = append(p.answer.bad, bad)
			return nil
		}
	}
}

func (l *lease) reportPostponed() error {
	p := l.postponed
	l.postponed = nil
	if p == nil {
		return nil
	}
	l.a.Read(p.records, p.bytes)
	return l.account(&p.answer)
}
