package stream

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// timestampSource is a source whose records contain their own creation time.
type timestampSource struct {
	sources.Source
	before, after int // records per second, before and after s.change
	change        time.Time
}

func (s *timestampSource) Run(ctx context.Context, _ sources.TextFormat, _ sources.Positions, to *sources.Buffer) (err error) {
	for at := int64(0); err == nil && ctx.Err() == nil; {
		text := fmt.Appendln(nil, time.Now().UnixMicro())
		p := sources.Chunk{Fragment: "f", From: at, To: at + int64(len(text)), Text: text, ProducedAt: time.Now()}
		at, err = p.To, to.Put(ctx, p)
		rate := s.after
		if time.Now().Before(s.change) {
			rate = s.before
		}
		time.Sleep(time.Second / time.Duration(rate))
	}
	return err
}

// service is a step that takes 20 ms per line. It takes longer if the number of concurrent callers exceeds its
// capacity.
type service struct {
	capacity int64
	callers  atomic.Int64
}

func (s *service) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	s.callers.Add(1)
	defer s.callers.Add(-1)
	var text strings.Builder
	for _, part := range in.Parts {
		from, err := part.OpenText(ctx)
		if err == nil {
			_, err = io.Copy(&text, from)
		}
		if err != nil {
			return err
		}
	}
	for line := range strings.Lines(text.String()) {
		a.ReportRead(1, int64(len(line)))
		time.Sleep(20 * time.Millisecond * time.Duration(max(s.callers.Load(), s.capacity)) / time.Duration(s.capacity))
	}
	_, err := io.WriteString(out, text.String())
	return err
}

func (*service) Close() error { return nil }

// ageSink is a sink that tracks the highest age of the records that it receives after a given time. Each commit
// takes 5 ms.
type ageSink struct {
	sink.Sink
	from   time.Time
	oldest time.Duration
}

func (*ageSink) Check(context.Context) error { return nil }

func (*ageSink) Fence(context.Context) ([]byte, error) { return nil, nil }
func (*ageSink) Close() error                          { return nil }

func (s *ageSink) Commit(_ context.Context, r *sink.EpochResults, _ []byte) error {
	time.Sleep(5 * time.Millisecond)
	first, _, _ := strings.Cut(string(r.Text), "\n")
	stamp, err := strconv.ParseInt(first, 10, 64)
	if time.Now().After(s.from) {
		s.oldest = max(s.oldest, time.Since(time.UnixMicro(stamp)))
	}
	return err
}

// serialExecutor is an executor that runs one bundle at a time.
type serialExecutor struct {
	executor
	busy chan struct{}
}

func (x serialExecutor) execute(ctx context.Context, s *bundle) (*bundleResult, error) {
	x.busy <- struct{}{}
	defer func() { <-x.busy }()
	return x.executor.execute(ctx, s)
}

// runWithAutoscaling runs a driver for 20 s in a cluster of 16 slots. A requested slot arrives after 200 ms. It returns
// the sequence of slot counts that the driver asked for, and the bottleneck that it reported last.
func runWithAutoscaling(t *testing.T, from *timestampSource, through *service, to *ageSink) (wanted []uint32, limit pb.StreamLimit) {
	s := &streamStep{
		plan: &workpb.StreamStep{Rows: []*workpb.Step{{}}},
		job:  &workpb.JobContext{Spec: &pb.JobSpec{Source: &pb.Source{Format: pb.Format_FORMAT_LINES}}, Plan: &workpb.Plan{Format: pb.Format_FORMAT_LINES}},
		deps: Deps{
			MakeStep:   func(*workpb.Step) (processor.Step, error) { return through, nil },
			OpenSource: func(context.Context) (sources.Source, error) { return from, nil },
			OpenSink:   func() (sink.Sink, error) { return to, nil },
		},
	}
	a := &processor.Attempt{AttemptNumber: 1, ReportRead: func(int64, int64) {}, ReportDelivered: func(*pb.Counters) {}, SetStatus: func(string) {}}
	k, err := s.startDriver(t.Context(), a, nil, &handover{})
	if err != nil {
		t.Fatal(err)
	}
	defer k.close() //nolint:errcheck // these steps can't fail
	granted := uint32(1)
	a.ReportStreamStatus = func(status *pb.StreamStatus, _ *workpb.StreamBatches) {
		wanted, limit = append(wanted, status.WantedSlots), status.Limit
		for ; granted < min(status.WantedSlots, 16); granted++ {
			time.AfterFunc(200*time.Millisecond, func() { k.pool.addExecutor(serialExecutor{k.localExecutor, make(chan struct{}, 1)}) })
		}
	}
	if _, err := beginLease(t.Context(), k, a, 20*time.Second).run(nil, io.Discard); err != nil {
		t.Fatal(err)
	}
	return slices.Compact(wanted), limit
}

func TestScaling_LatencyRecoversAfterRateIncrease(t *testing.T) {
	longtest.Skip(t)
	for _, c := range []struct {
		rate   int
		within time.Duration
		most   uint32
	}{{90, 3 * time.Second, 4}, {500, 10 * time.Second, 32}} {
		synctest.Test(t, func(t *testing.T) {
			change := time.Now().Add(5 * time.Second)
			to := &ageSink{from: change.Add(c.within)}
			wanted, limit := runWithAutoscaling(t, &timestampSource{before: 30, after: c.rate, change: change}, &service{capacity: 100}, to)
			t.Logf("%d records/s: slots %v, results up to %v old", c.rate, wanted, to.oldest)
			if to.oldest == 0 || to.oldest > DefaultLatency {
				t.Error("the target was missed")
			}
			if slices.Max(wanted) > c.most || limit != pb.StreamLimit_STREAM_LIMIT_SOURCE {
				t.Errorf("the limit is %v; want the source, and at most %d slots", limit, c.most)
			}
		})
	}
}

func TestScaling_OverloadedServiceLimitsSlots(t *testing.T) {
	longtest.Skip(t)
	synctest.Test(t, func(t *testing.T) {
		wanted, limit := runWithAutoscaling(t, &timestampSource{after: 400}, &service{capacity: 4}, &ageSink{})
		const forRate = 12 // the slots that this rate would need if the service kept up
		if slices.Max(wanted) > 2*forRate || wanted[len(wanted)-1] > 6 || limit != pb.StreamLimit_STREAM_LIMIT_STEPS {
			t.Errorf("the slots were %v and the limit %v, want at most 6 at last, and the steps", wanted, limit)
		}
	})
}

func TestScaling_ReportsWhySlotsWereRequested(t *testing.T) {
	b := &batchingFixture{from: steadySource{pieces: 1, each: 1000}, records: 10, takes: 100 * time.Millisecond}
	b.run(t)
	last := b.reports[len(b.reports)-1]
	if c := last.GetSlotChange(); c.GetReason() != pb.SlotChangeReason_SLOT_CHANGE_REASON_BACKLOG || c.GetToSlots() != last.WantedSlots {
		t.Errorf("got %v, want a request for more slots because of a backlog", last)
	}
}
