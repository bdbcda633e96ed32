package joblog

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// readJobLog returns the text of a job's log in a store, and the number of objects that hold it.
func readJobLog(t *testing.T, in store.Store, job uint64) (text string, objects int) {
	t.Helper()
	var all strings.Builder
	for object, err := range in.List(t.Context(), jobdata.ProgramLogPrefix(job), "") {
		if err != nil {
			t.Fatal(err)
		}
		b, err := jobdata.ReadSingleFrame(t.Context(), in, object.Name, jobdata.MaxFrameBytes)
		if err != nil {
			t.Fatal(err)
		}
		page := &pb.LogPage{}
		if err := proto.Unmarshal(b, page); err != nil {
			t.Fatal(err)
		}
		objects++
		for _, e := range page.GetEntries() {
			fmt.Fprintf(&all, "%s %s/%d#%d%s: %s", e.GetWorker(), e.GetStage(), e.GetBatch(), e.GetAttempt(), e.GetItem(), e.GetText())
		}
	}
	return all.String(), objects
}

// All output of programs reaches the store promptly, and is combined into a small number of objects.
func TestWriter_FlushesPromptlyIntoFewObjects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := store.NewMemory()
		b := New("w1", in, slog.New(slog.DiscardHandler))
		b.Append(leaseForJob(1), "1", 7, 1, "", []byte("one\n"))
		b.Append(leaseForJob(1), "1", 7, 1, "", []byte("two\n"))
		b.Append(leaseForJob(1), "1", 8, 2, "", []byte("three\xff\n"))
		b.Append(leaseForJob(2), "1", 1, 1, "", []byte("other\n"))
		time.Sleep(minFlushDelay + 1)
		synctest.Wait()
		if text, _ := readJobLog(t, in, 1); text != "w1 1/7#1: one\ntwo\nw1 1/8#2: three\uFFFD\n" {
			t.Errorf("it has %q", text)
		}
		const hour = 3600
		for range hour {
			b.Append(leaseForJob(1), "1", 9, 1, "", []byte("again\n"))
			time.Sleep(time.Second)
		}
		b.EndJob(1)
		b.Close()
		text, objects := readJobLog(t, in, 1)
		if n := strings.Count(text, "again\n"); n != hour || objects > 200 {
			t.Errorf("of %d lines there are %d, in %d objects", hour, n, objects)
		}
		if text, _ := readJobLog(t, in, 2); !strings.HasSuffix(text, "other\n") {
			t.Errorf("job 2 has %q", text)
		}
		b.Append(leaseForJob(1), "1", 9, 1, "", []byte("too late\n"))
	})
}

// Endless output is truncated, and the log says so.
func TestWriter_TruncatesOversizedLog(t *testing.T) {
	in := store.NewMemory()
	b := New("w1", in, slog.New(slog.DiscardHandler))
	line := []byte(strings.Repeat("x", 1<<20-1) + "\n")
	for range 80 {
		b.Append(leaseForJob(1), "1", 1, 1, "", line)
	}
	b.Close()
	if text, _ := readJobLog(t, in, 1); len(text) > maxJobLogBytes+flushThresholdBytes || !strings.Contains(text, "log truncated") {
		t.Errorf("%d bytes are kept, which end in %q", len(text), text[len(text)-100:])
	}
}

func leaseForJob(job uint64) *workpb.LeaseProof {
	return &workpb.LeaseProof{Range: &pb.Range{Job: job}}
}

// A store outage leaves exactly one notice in the log, even if the program writes nothing afterwards.
func TestWriter_StoreOutageLeavesOneLostTextNotice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := storetest.NewFaultyStore(store.NewMemory(), 1, storetest.FaultRates{})
		b := New("w1", in, slog.New(slog.DiscardHandler))
		defer b.Close()
		b.Append(leaseForJob(1), "1", 1, 1, "", []byte("before\n"))
		time.Sleep(10 * time.Second)
		in.SetRates(storetest.FaultRates{FailedCall: 1})
		for batch := range uint64(4) {
			b.Append(leaseForJob(1), "1", 2+batch, 1, "", []byte("lost\n"))
			time.Sleep(5 * time.Second)
		}
		in.SetRates(storetest.FaultRates{})
		time.Sleep(10 * time.Second)
		want := "w1 1/1#1: before\nw1 1/2#1: " + lostOutputNotice
		if text, _ := readJobLog(t, in, 1); text != want {
			t.Errorf("after the outage: got %q, want %q", text, want)
		}
		b.Append(leaseForJob(1), "1", 6, 1, "", []byte("after\n"))
		wait := b.EndJob(1)
		wait()
		if text, _ := readJobLog(t, in, 1); text != want+"w1 1/6#1: after\n" {
			t.Errorf("at the end: got %q, want one more line", text)
		}
	})
}

// failingStore is a store that fails a given number of writes.
type failingStore struct {
	store.Store
	failuresLeft atomic.Int64
}

func (f *failingStore) Create(ctx context.Context, name string, content io.Reader) error {
	if f.failuresLeft.Add(-1) >= 0 {
		return storetest.ErrInjected
	}
	return f.Store.Create(ctx, name, content)
}

func TestWriter_TriesLostTextNoticeOnceAfterJobEnds(t *testing.T) {
	for failures, want := range map[int64]string{1: "w1 1/1#1: " + lostOutputNotice, 2: ""} {
		synctest.Test(t, func(t *testing.T) {
			in := &failingStore{Store: store.NewMemory()}
			in.failuresLeft.Store(failures)
			b := New("w1", in, slog.New(slog.DiscardHandler))
			defer b.Close()
			b.Append(leaseForJob(1), "1", 1, 1, "", []byte("lost\n"))
			b.EndJob(1)
			time.Sleep(time.Hour)
			if text, _ := readJobLog(t, in, 1); text != want {
				t.Errorf("after %d failures: got %q, want %q", failures, text, want)
			}
		})
	}
}

// Readers refuse a large page, so the items must count towards a page's size even if the text is short.
func TestWriter_SeparatesItemsAndCountsTheirSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := store.NewMemory()
		b := New("w1", in, slog.New(slog.DiscardHandler))
		const items, itemBytes = 5000, 200
		for i := range items {
			b.Append(leaseForJob(1), "1", 1, 1, fmt.Sprintf("%*d", itemBytes, i), []byte("x\n"))
		}
		b.Close()

		text, objects := readJobLog(t, in, 1)
		if !strings.Contains(text, " 4321: x\n") || objects < items*itemBytes/flushThresholdBytes {
			t.Errorf("%d objects have the text %.300q", objects, text)
		}
	})
}
