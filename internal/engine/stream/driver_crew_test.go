//go:build cgo

package stream_test

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// The tests of this file run in virtual time.

const (
	copyKeys     = "SELECT key FROM input"
	countWindows = "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key"
)

// slowCopy is a step that takes 20 ms for each row.
type slowCopy struct{ rows atomic.Int64 }

func (s *slowCopy) Run(ctx context.Context, _ *processor.Attempt, in processor.Input, out processor.Output) error {
	rows := int64(0)
	for _, part := range in.Parts {
		for batch, err := range part.Records(ctx) {
			if err == nil {
				rows, err = rows+batch.NumRows(), out.WriteRecords(batch)
			}
			if err != nil {
				return err
			}
		}
	}
	s.rows.Add(rows)
	time.Sleep(time.Duration(rows) * 20 * time.Millisecond)
	return nil
}

func (*slowCopy) Close() error { return nil }

// executorPoolFixture is a test run of a streaming query that has a slow step.
type executorPoolFixture struct {
	query     string
	from      *replayableSource
	every     time.Duration
	late      time.Duration
	speculate bool
	unordered bool
	fates     []stream.ExecutorFault

	slow slowCopy
	to   flakyTable
}

func (c *executorPoolFixture) player(t *testing.T) *leaseRunner {
	c.to.random = rand.New(rand.NewPCG(c.from.seed, 2))
	follow := &pb.Follow{Late: durationpb.New(c.late), Idle: durationpb.New(time.Millisecond), KeepLate: true}
	plain := planStream(t, &workpb.JobContext{JobId: "job"}, c.query, follow, c.from, stream.Deps{
		CheckpointInterval: c.every,
		OpenSource:         func(context.Context) (sources.Source, error) { return c.from, nil },
		OpenSink:           func() (sink.Sink, error) { return &flakyTableWriter{flakyTable: &c.to}, nil },
	})
	stream.SetSpeculate(plain(), c.speculate)
	if c.unordered {
		stream.SetUnordered(plain())
	}
	p := &leaseRunner{t: t, random: c.to.random, fails: c.to.fails, newStep: func() processor.Step { return stream.WithSimulatedExecutors(plain(), &c.slow, c.fates...) }}
	p.step = p.newStep()
	t.Cleanup(p.closeStep)
	return p
}

// numberedKeys returns a log of one fragment, whose keys count from 0.
func numberedKeys(n int) *replayableSource {
	records := make([]record, n)
	for i := range records {
		records[i] = record{1_500_000_000, "k" + strconv.Itoa(i)}
	}
	return &replayableSource{fragments: map[string][]record{"f": records}}
}

func (c *executorPoolFixture) checkOrder(t *testing.T) {
	t.Helper()
	want := c.from.fragments["f"]
	if len(c.to.rows) != len(want) {
		t.Fatalf("%d results of %d records", len(c.to.rows), len(want))
	}
	for i, got := range c.to.rows {
		if got.Key != want[i].key {
			t.Fatalf("result %d is %s", i, got.Key)
		}
	}
}

// Executors are slow or get lost, and drivers and commits fail. Rows must keep their order. Each record must
// either be counted in its window or be reported as late. A record that arrives on time must never be reported as
// late.
func TestExecutors_FaultsKeepOrderAndMakeNoRecordLate(t *testing.T) {
	longtest.Skip(t)
	for seed := range uint64(6) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				// Advance the virtual clock past the records' times, because records from the future close no
				// window.
				time.Sleep(time.Until(time.Unix(1_600_000_000, 0)))
				var lock sync.Mutex
				r := rand.New(rand.NewPCG(seed, 3))
				fate := func() (time.Duration, bool) {
					lock.Lock()
					defer lock.Unlock()
					return time.Millisecond << r.IntN(11), r.IntN(15) == 0
				}
				c := &executorPoolFixture{query: countWindows, from: randomLog(r, 7), every: 4 * time.Second, speculate: seed%2 == 0, fates: []stream.ExecutorFault{fate, fate}}
				for name, records := range c.from.fragments {
					c.from.fragments[name] = records[:min(len(records), 120)]
				}
				switch c.to.fails = 0.15; seed % 3 {
				case 0:
					c.query, c.from = copyKeys, numberedKeys(300)
				case 1:
					c.late = 7 * time.Second
				}
				p := c.player(t)
				for !p.ended {
					p.runLease()
				}
				if c.query == copyKeys {
					c.checkOrder(t)
				} else if missing := c.from.missingIn(t, c.to.rows); missing != p.late || c.late > 0 && missing > 0 {
					t.Errorf("%d records are missing, and %d were late", missing, p.late)
				}
			})
		})
	}
}

// Checkpoints don't wait for a frozen executor. That executor's bundles are run a second time only if speculative
// execution is on.
func TestExecutors_FrozenBundlesRerunOnlyWithSpeculation(t *testing.T) {
	const records, frozen = 150, 20 * time.Second
	for _, speculate := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := &executorPoolFixture{query: copyKeys, from: numberedKeys(records), every: time.Second, speculate: speculate}
			c.fates = []stream.ExecutorFault{func() (time.Duration, bool) { return frozen, false }}
			p, began := c.player(t), time.Now()
			for !p.ended {
				last := time.Now()
				if p.runLease(); time.Since(last) > 3*time.Second {
					t.Errorf("a lease took %s", time.Since(last))
				}
			}
			c.checkOrder(t)
			if took := time.Since(began); speculate != (took < frozen) || c.slow.rows.Load() != records {
				t.Errorf("speculate %t: %d calls in %s", speculate, c.slow.rows.Load(), took)
			}
		})
	}
}

func TestBacklog_FirstResultsArriveQuickly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &executorPoolFixture{query: copyKeys, from: numberedKeys(20_000), every: 500 * time.Millisecond}
		p, began := c.player(t), time.Now()
		if p.runLease(); len(c.to.rows) == 0 || time.Since(began) > time.Second {
			t.Errorf("%d results after %s", len(c.to.rows), time.Since(began))
		}
	})
}

// Only a stream with state has to replay after a crash, so only such a stream shortens its leases.
func TestCheckpoint_OnlyStatefulStreamsEndLeasesEarly(t *testing.T) {
	for query, want := range map[string]time.Duration{countWindows: 2 * time.Second, copyKeys: 4 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			c := &executorPoolFixture{query: query, from: numberedKeys(1000), every: 4 * time.Second}
			p, began := c.player(t), time.Now()
			err := p.step.Run(t.Context(), attempt(0, 1), checkpointOf(nil), &memoryOutput{})
			if took := time.Since(began); err != nil || took.Round(time.Second) != want {
				t.Errorf("%s: the lease took %s, want %s: %v", query, took, want, err)
			}
		})
	}
}

// In an unordered stream, results are written before those of earlier, slow bundles. Each result must be written
// once, even if drivers and commits then fail.
func TestExactlyOnce_UnorderedResults(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slow := func() (time.Duration, bool) { return 300 * time.Millisecond, false }
		c := &executorPoolFixture{query: copyKeys, from: numberedKeys(80), every: 200 * time.Millisecond, fates: []stream.ExecutorFault{slow}, unordered: true}
		c.to.fails = 0.1
		for p := c.player(t); !p.ended; {
			p.runLease()
		}
		byNumber := func(a, b row) int { return cmp.Or(len(a.Key)-len(b.Key), cmp.Compare(a.Key, b.Key)) }
		if slices.IsSortedFunc(c.to.rows, byNumber) {
			t.Error("no result has overtaken another")
		}
		slices.SortFunc(c.to.rows, byNumber)
		c.checkOrder(t)
	})
}
