package log

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/store"
)

// harmed is a log with two snapshots and entries after them, and what can
// happen to it.
type harmed struct {
	*store.Memory
	t         *testing.T
	facts     []string
	snapshots []string
	last      Mark
	unlisted  string // a name that came while names were listed
}

func (h *harmed) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		for o, err := range h.Memory.List(ctx, prefix, after) {
			if o.Name != h.unlisted && !yield(o, err) {
				return
			}
		}
	}
}

func newHarmed(t *testing.T) *harmed {
	h := &harmed{Memory: store.NewMemory(), t: t}
	a := openNode(t, h, "a")
	a.lead()
	for count(t, h, "log/snapshot-") < 2 {
		a.promised(fmt.Sprint(len(a.facts)))
		synctest.Wait()
	}
	for range 5 {
		a.promised(fmt.Sprint(len(a.facts)))
	}
	a.Close()
	h.facts, h.last = a.facts, a.durable
	for o := range h.List(t.Context(), "log/snapshot-", "") {
		h.snapshots = append(h.snapshots, o.Name)
	}
	return h
}

func (h *harmed) data(name string) []byte {
	r, err := h.Read(h.t.Context(), name, 0, -1)
	if err != nil {
		h.t.Fatal(err)
	}
	data, _ := io.ReadAll(r)
	return data
}

func (h *harmed) replace(name string, data []byte) {
	h.Delete(h.t.Context(), name)
	if err := h.Create(h.t.Context(), name, bytes.NewReader(data)); err != nil {
		h.t.Fatal(err)
	}
}

func (h *harmed) flip(name string) {
	data := slices.Clone(h.data(name))
	data[len(data)/2] ^= 1
	h.replace(name, data)
}

// TestCheck: what happened to a log is found and named, and a coordinator that
// opens it finds the same: it leads with all facts, or not at all.
func TestCheck(t *testing.T) {
	for _, c := range []struct {
		what, finding string
		readable      bool
		harm          func(*harmed)
	}{
		{"nothing", "", true, func(*harmed) {}},
		{"an entry comes while names are listed", "", true, func(h *harmed) { h.unlisted = (h.last - 2).Object() }},
		{"an entry is damaged", "checksum", false, func(h *harmed) { h.flip((h.last - 1).Object()) }},
		{"an entry is torn", "torn", false, func(h *harmed) { h.replace(h.last.Object(), h.data(h.last.Object())[:90]) }},
		{"an entry is empty", "not written by Millrace", false, func(h *harmed) { h.replace(h.last.Object(), nil) }},
		{"an entry is missing", "it is missing", false, func(h *harmed) { h.Delete(h.t.Context(), (h.last - 2).Object()) }},
		{"an entry is under another's number", "it holds entry", false, func(h *harmed) { h.replace(h.last.Object(), h.data((h.last - 1).Object())) }},
		{"an entry is another log's", "it belongs to the log", false, func(h *harmed) {
			h.replace(h.last.Object(), newHarmed(h.t).data(h.last.Object()))
		}},
		{"the newest snapshot is damaged", "checksum", true, func(h *harmed) { h.flip(h.snapshots[1]) }},
		{"an entry behind the newest snapshot is damaged", "checksum", true, func(h *harmed) { h.flip((h.last - 8).Object()) }},
		{"both snapshots are damaged", "checksum", false, func(h *harmed) { h.flip(h.snapshots[0]); h.flip(h.snapshots[1]) }},
		{"a snapshot is under another's name", "it holds log/snapshot-", true, func(h *harmed) { h.replace(h.snapshots[0], h.data(h.snapshots[1])) }},
		{"something else lies there", "not a valid entry name", true, func(h *harmed) { h.replace("log/notes.txt", []byte("hello")) }},
	} {
		t.Run(c.what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := newHarmed(t)
				c.harm(h)
				report, err := Check(t.Context(), h, func(News) {})
				if err != nil || report.Readable != c.readable || !strings.Contains(fmt.Sprint(report.Findings), c.finding) || c.finding == "" != (len(report.Findings) == 0) {
					t.Errorf("%+v, %v", report, err)
				}
				h.opens(c.readable)
			})
		})
	}
}

// opens: a coordinator leads with all facts, or says what is damaged.
func (h *harmed) opens(readable bool) {
	b := openNode(h.t, h, "b")
	b.Lead(0)
	if readable {
		b.until(func() bool { return b.leads })
		if !slices.Equal(b.facts, h.facts) {
			h.t.Errorf("it leads with %v, and %v were promised", b.facts, h.facts)
		}
		return
	}
	b.until(func() bool { return heard[Damaged](b) })
	for end := time.After(time.Minute); ; {
		select {
		case <-b.Ready():
			b.turn()
		case <-end:
			if b.leads {
				h.t.Errorf("it leads with %v, and %v were promised", b.facts, h.facts)
			}
			return
		}
	}
}

// shortened is a store where an entry vanishes after it was listed, so many
// times.
type shortened struct {
	store.Store
	times int
}

func (s *shortened) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if name == consensus.Number(2).Object() && s.times > 0 {
		s.times--
		return nil, store.ErrMissing
	}
	return s.Store.Read(ctx, name, offset, length)
}

func TestCheckWhileShortened(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &shortened{Store: store.NewMemory()}
		a := openNode(t, s, "a")
		a.lead()
		a.promised("1")
		a.Close()
		for times, works := range map[int]bool{2: true, 3: false} {
			s.times = times
			if _, err := Check(t.Context(), s, func(News) {}); (err == nil) != works {
				t.Errorf("an entry vanished %d times: %v", times, err)
			}
		}
	})
}
