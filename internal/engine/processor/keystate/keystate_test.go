package keystate

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
)

func unlimited(int64) bool { return true }

// captureWritten returns what one of a table's methods writes.
func captureWritten(t *testing.T, write func(io.Writer) error) *bufio.Reader {
	t.Helper()
	var text bytes.Buffer
	if err := write(&text); err != nil {
		t.Fatal(err)
	}
	return bufio.NewReader(&text)
}

// A table, a copy that follows its changes, and a copy of all of it agree with a list of the live keys.
func TestLoad_SnapshotsAndChangesMatchModel(t *testing.T) {
	type live struct {
		key, state string
		seen       time.Duration
	}
	var model []live
	r := rand.New(rand.NewPCG(1, 2))
	table := New(unlimited)
	table.TrackChanges()
	follower := New(unlimited)
	for range 500 {
		for range r.IntN(12) {
			table.Now++
			next := live{fmt.Sprint(r.IntN(8)), strings.Repeat("s", r.IntN(3)), table.Now}
			table.Set(next.key, []byte(next.state))
			model = slices.DeleteFunc(append(model, next), func(l live) bool { return l.state == "" || l.key == next.key && l != next })
		}
		whole := New(unlimited)
		if err := errors.Join(follower.Load(captureWritten(t, table.WriteChanges)), whole.Load(captureWritten(t, table.WriteAll))); err != nil {
			t.Fatal(err)
		}
		for _, got := range []*Table{table, follower, whole} {
			got.ExpireBefore = table.Now - 5
			var expired []string
			size := int64(0)
			for _, l := range model {
				size += int64(perKeyOverheadBytes + len(l.key) + len(l.state))
				if l.seen < got.ExpireBefore {
					expired = append(expired, l.key)
				}
				if string(got.Get(l.key)) != l.state {
					t.Fatalf("%s has the state %q, want %q", l.key, got.Get(l.key), l.state)
				}
			}
			if got.Len() != len(model) || got.MemoryBytes() != size || !slices.Equal(got.ExpiredKeys(), expired) || got.HasUnwrittenChanges() {
				t.Fatalf("%d keys in %d bytes, of which %v have expired; want %v", got.Len(), got.MemoryBytes(), got.ExpiredKeys(), model)
			}
		}
	}
}

func TestLoad_RejectsOversizedOrTruncatedState(t *testing.T) {
	table := New(unlimited)
	table.Set("k", make([]byte, 1000))
	small := New(func(bytes int64) bool { return bytes < 1000 })
	if err := small.Load(captureWritten(t, table.WriteAll)); !errors.Is(err, ErrTooLarge) {
		t.Errorf("a large state gives %v", err)
	}
	if err := New(unlimited).Load(bufio.NewReader(io.LimitReader(captureWritten(t, table.WriteAll), 500))); err == nil {
		t.Error("half a state was loaded")
	}
}
