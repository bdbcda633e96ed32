//go:build cgo

package stream_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// smallSlotBytes is the memory of the slot in these tests.
const smallSlotBytes = 128 << 20

// measuringSink counts results instead of keeping them.
type measuringSink struct {
	flakyTableWriter
	rows, largestCommitBytes int64
}

func (s *measuringSink) Commit(_ context.Context, r *sink.EpochResults, _ []byte) error {
	s.rows += r.RecordCount()
	s.largestCommitBytes = max(s.largestCommitBytes, r.SizeBytes())
	return nil
}

// runInSmallSlot runs a query over some records, whose keys are k0, k1 and so on, until the stream ends or fails.
func runInSmallSlot(t *testing.T, query string, records int) (*measuringSink, error) {
	from := numberedKeys(records)
	to := &measuringSink{flakyTableWriter: flakyTableWriter{flakyTable: &flakyTable{random: rand.New(rand.NewPCG(1, 1))}}}
	p := newLeaseRunner(t, &workpb.JobContext{JobId: "job"}, query, &pb.Follow{}, from, from, to.flakyTable, func(deps *stream.Deps) {
		deps.CheckpointInterval = time.Hour
		deps.MemoryBytes = smallSlotBytes
		deps.OpenSink = func() (sink.Sink, error) { return to, nil }
	})
	defer p.closeStep()

	for checkpoint := []byte(nil); !p.ended; p.leases++ {
		a, out := attempt(p.leases, 1), &memoryOutput{}
		a.MemoryBytes = smallSlotBytes
		a.MarkLastBatch = func() { p.ended = true }
		if err := p.step.Run(t.Context(), a, checkpointOf(checkpoint), out); err != nil {
			return to, err
		}
		checkpoint = out.Bytes()
	}
	return to, nil
}

// kilobyteRows returns a query that expands each record to many rows of 1 KB.
func kilobyteRows(input, count string) string {
	return fmt.Sprintf("SELECT key, unnest(range(%s)) AS n, key || '%s' AS pad FROM %s", count, strings.Repeat("x", 1000), input)
}

func TestOutput_OfManyRecordsIsCommittedInParts(t *testing.T) {
	const records, rowsEach = 40, 2000
	to, err := runInSmallSlot(t, kilobyteRows("input", fmt.Sprint(rowsEach)), records)
	if err != nil || to.rows != records*rowsEach || to.largestCommitBytes > smallSlotBytes/4 {
		t.Errorf("%d rows, in commits of up to %d bytes: %v", to.rows, to.largestCommitBytes, err)
	}
}

func TestOutput_AfterStateMayExceedMemory(t *testing.T) {
	const records, rowsEach = 200, 700 // 140 MB
	for _, query := range []string{"SELECT DISTINCT key FROM input", countWindows} {
		to, err := runInSmallSlot(t, query+"; "+kilobyteRows("input", fmt.Sprint(rowsEach)), records)
		if err != nil || to.rows != records*rowsEach {
			t.Errorf("%s: %d rows: %v", query, to.rows, err)
		}
	}
}

func TestOutput_TooLargeForOneCommitStopsStream(t *testing.T) {
	const hugeForOne = "if(key = 'k7', 200000, 1)"
	for _, c := range []struct {
		query, wantInput string
		maxRows          int64
	}{
		{kilobyteRows("input", hugeForOne), "the record at offset 7 of f", 7},
		{"SELECT DISTINCT key FROM input; " + kilobyteRows("input", hugeForOne), "the steps after", 7},
		{countWindows + "; " + kilobyteRows("input", hugeForOne), "the steps after", 0},
	} {
		to, err := runInSmallSlot(t, c.query, 20)
		failure, _ := errors.AsType[*processor.Failure](err)
		if failure == nil || failure.Class != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !note.StreamOutputTooLarge.Caused(failure.Detail) {
			t.Errorf("%.80s: got %v", c.query, err)
		} else if !strings.Contains(err.Error(), c.wantInput) || to.rows > c.maxRows {
			t.Errorf("%.80s: %d rows, and then %v", c.query, to.rows, err)
		}
	}
}
