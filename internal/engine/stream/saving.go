package stream

import (
	"context"
	"io"

	"github.com/apache/arrow-go/v18/arrow/ipc"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/keyed"
)

// frozen writes the state as it was at some time. It must be called exactly once, and before the state is closed.
// It may run in another goroutine while the state changes.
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
