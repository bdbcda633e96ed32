// Package journal keeps the history of incremental runs in a store, as numbered entries. It decides when
// they are compacted, and which run may write. Package history decides what the entries say.
//
// A lock refuses a second run, but safety doesn't depend on it. Each number can be created only once, so a
// run that has missed another run's entry can store none of its own.
package journal

import (
	"bytes"
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/klauspost/compress/zstd"

	"github.com/millrace/millrace/internal/runner/history"
	"github.com/millrace/millrace/internal/store"
	framing "github.com/millrace/millrace/internal/store/output"
)

const (
	// Prefix begins the names of all objects of incremental runs.
	Prefix      = store.RunsPrefix + "incremental-"
	entryPrefix = Prefix + "entry-"
	// maxEntries is how many entries a run has to read. A full entry then replaces them.
	maxEntries = 32
	// encoding is the first byte of each object. A change that older versions would misread needs a new one.
	encoding = 1
)

// ErrOvertaken means that another run has written to the journal.
var ErrOvertaken = errors.New("another run has taken over the store, and finishes this run's work")

// Journal is a history with its store.
type Journal struct {
	history.History
	store   store.Store
	last    int64 // the number of the newest entry, from 1
	entries int   // since the newest full one, which counts too
}

func entryName(n int64) string { return fmt.Sprintf("%s%012d", entryPrefix, n) }

// Read reads a store's history. It writes nothing.
func Read(ctx context.Context, s store.Store) (j *Journal, err error) {
	j = &Journal{store: s}
	if j.last, err = j.newest(ctx); err != nil {
		return nil, err
	}
	var entries []history.Entry
	for n := j.last; n > 0; n-- {
		var e history.Entry
		if err := Get(ctx, s, entryName(n), &e); err != nil {
			return nil, fmt.Errorf("read the list of finished files: %w", err)
		}
		if entries = append(entries, e); e.Full {
			break
		}
	}
	for _, e := range slices.Backward(entries) {
		j.Apply(e)
	}
	j.entries = len(entries)
	return j, nil
}

// newest returns the highest number of an entry in the store.
func (j *Journal) newest(ctx context.Context) (int64, error) {
	newest := j.last
	for object, err := range j.store.List(ctx, entryPrefix, entryName(j.last)) {
		if err != nil {
			return 0, err
		}
		if n, err := strconv.ParseInt(strings.TrimPrefix(object.Name, entryPrefix), 10, 64); err == nil {
			newest = n
		}
	}
	return newest, nil
}

// IsOvertaken reports whether another run is known to have added an entry.
func (j *Journal) IsOvertaken(ctx context.Context) bool {
	newest, err := j.newest(ctx)
	return err == nil && newest > j.last
}

// Append stores an entry and applies it. After an error the entry may be stored or not, and the run must end.
func (j *Journal) Append(ctx context.Context, e history.Entry) error {
	stored, name := e, entryName(j.last+1)
	if j.entries >= maxEntries {
		stored = j.Compact(e)
	}
	if err := Put(ctx, j.store, name, stored); errors.Is(err, store.ErrExists) {
		return ErrOvertaken
	} else if err != nil {
		return err
	}
	// The number may have been free because another run has compacted the entries.
	if newest, err := j.newest(ctx); err != nil {
		return err
	} else if newest > j.last+1 {
		return ErrOvertaken
	}
	j.Apply(e)
	j.last++
	if j.entries++; !stored.Full {
		return nil
	}
	j.entries = 1
	return store.DeleteIf(ctx, j.store, entryPrefix, func(o store.Object) bool { return o.Name < name })
}

// Put creates an object that holds a value, compressed and with a checksum.
func Put(ctx context.Context, s store.Store, name string, value any) error {
	packed := bytes.NewBuffer([]byte{encoding})
	w, err := zstd.NewWriter(packed, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(128<<10))
	if err != nil {
		return err
	}
	if err := errors.Join(gob.NewEncoder(w).Encode(value), w.Close()); err != nil {
		return err
	}
	return s.Create(ctx, name, bytes.NewReader(framing.Single(packed.Bytes())))
}

// Get reads the value that Put has stored.
func Get(ctx context.Context, s store.Store, name string, value any) error {
	content, err := framing.ReadSingle(ctx, s, name, framing.MaxFrame)
	if err != nil {
		return err
	}
	packed, known := bytes.CutPrefix(content, []byte{encoding})
	if !known {
		return fmt.Errorf("a newer version of millrace has written %s in the store: use that version", name)
	}
	r, err := zstd.NewReader(bytes.NewReader(packed), zstd.WithDecoderConcurrency(1))
	if err != nil {
		return err
	}
	defer r.Close()
	return gob.NewDecoder(r).Decode(value)
}
