package joblog

import (
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/output"
)

// said is what a store has of a job's programs, and in how many objects.
func said(t *testing.T, in store.Store, job uint64) (text string, objects int) {
	t.Helper()
	var all strings.Builder
	for object, err := range in.List(t.Context(), output.LogPrefix(job), "") {
		if err != nil {
			t.Fatal(err)
		}
		content, err := in.Read(t.Context(), object.Name, 0, -1)
		if err != nil {
			t.Fatal(err)
		}
		b, _ := io.ReadAll(content)
		page := &pb.LogPage{}
		if err := proto.Unmarshal(b, page); err != nil {
			t.Fatal(err)
		}
		objects++
		for _, e := range page.GetEntries() {
			fmt.Fprintf(&all, "%s %s/%d#%d: %s", e.GetWorker(), e.GetStage(), e.GetBatch(), e.GetAttempt(), e.GetText())
		}
	}
	return all.String(), objects
}

// What programs say is there soon, all of it, in few objects.
func TestWhatProgramsSay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := store.NewMemory()
		b := New("w1", in, slog.New(slog.DiscardHandler))
		b.Append(leaseOf(1), "1", 7, 1, []byte("one\n"))
		b.Append(leaseOf(1), "1", 7, 1, []byte("two\n"))
		b.Append(leaseOf(1), "1", 8, 2, []byte("three\n"))
		b.Append(leaseOf(2), "1", 1, 1, []byte("other\n"))
		<-time.After(soonest + 1)
		synctest.Wait()
		if text, _ := said(t, in, 1); text != "w1 1/7#1: one\ntwo\nw1 1/8#2: three\n" {
			t.Errorf("it has %q", text)
		}
		const hour = 3600
		for range hour {
			b.Append(leaseOf(1), "1", 9, 1, []byte("again\n"))
			<-time.After(time.Second)
		}
		b.End(1)
		b.Close()
		text, objects := said(t, in, 1)
		if n := strings.Count(text, "again\n"); n != hour || objects > 200 {
			t.Errorf("of %d lines there are %d, in %d objects", hour, n, objects)
		}
		if text, _ := said(t, in, 2); !strings.HasSuffix(text, "other\n") {
			t.Errorf("job 2 has %q", text)
		}
		b.Append(leaseOf(1), "1", 9, 1, []byte("too late\n"))
	})
}

// Who speaks without end is cut off, and that is said.
func TestWhoSpeaksTooMuch(t *testing.T) {
	in := store.NewMemory()
	b := New("w1", in, slog.New(slog.DiscardHandler))
	line := []byte(strings.Repeat("x", 1<<20-1) + "\n")
	for range 80 {
		b.Append(leaseOf(1), "1", 1, 1, line)
	}
	b.Close()
	if text, _ := said(t, in, 1); len(text) > maxKept+maxWaiting || !strings.Contains(text, "log truncated") {
		t.Errorf("%d bytes are kept, which end in %q", len(text), text[len(text)-100:])
	}
}

func leaseOf(job uint64) *pb.LeaseProof { return &pb.LeaseProof{Range: &pb.Range{Job: job}} }
