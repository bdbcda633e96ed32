//go:build cgo

package stream_test

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/webhook"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

const (
	tumblingCounts = "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key"
	hoppingCounts  = "SELECT time_buckets(INTERVAL '30 s', INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key"
	sessionCounts  = "SELECT session_start(INTERVAL '4 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key"
	onlyLargest    = " QUALIFY n = max(n) OVER (PARTITION BY t)"
)

func groupAt(second int, key string) row {
	return row{T: time.Unix(int64(second), 0).UTC().Format(jsonTimeLayout), Key: key}
}

// hopCounts computes the expected result of the query hoppingCounts.
func (l *replayableSource) hopCounts() map[row]int {
	all := map[row]int{}
	for _, records := range l.fragments {
		for _, r := range records {
			for start := r.at - r.at%10; start > r.at-30; start -= 10 {
				all[groupAt(start, r.key)]++
			}
		}
	}
	return all
}

// sessionCounts computes the expected result of the query that is also named sessionCounts.
func (l *replayableSource) sessionCounts() map[row]int {
	var records []record
	for _, more := range l.fragments {
		records = append(records, more...)
	}
	slices.SortFunc(records, func(a, b record) int { return cmp.Compare(a.at, b.at) })
	all, first, last := map[row]int{}, map[string]int{}, map[string]int{}
	for _, r := range records {
		if r.at-last[r.key] >= 4 {
			first[r.key] = r.at
		}
		last[r.key] = r.at
		all[groupAt(first[r.key], r.key)]++
	}
	return all
}

// largestOf returns a function that computes the expected result of the query onlyLargest.
func largestOf(model func(*replayableSource) map[row]int) func(*replayableSource) map[row]int {
	return func(l *replayableSource) map[row]int {
		all, most := model(l), map[string]int{}
		for of, n := range all {
			most[of.T] = max(most[of.T], n)
		}
		for of, n := range all {
			if n < most[of.T] {
				delete(all, of)
			}
		}
		return all
	}
}

// hasExactly checks that each group was written once, with its count.
func (to *flakyTable) hasExactly(t *testing.T, want map[row]int) {
	t.Helper()
	for _, got := range to.rows {
		of := row{T: got.T, Key: got.Key}
		if want[of] != got.N {
			t.Errorf("got %+v, want the count %d, once", got, want[of])
		}
		delete(want, of)
	}
	if len(want) > 0 {
		t.Errorf("missing: %v", want)
	}
}

// partialSource is a test log that delivers only the records before a given time, and then waits. If that time is 0, it
// delivers all records and ends.
type partialSource struct {
	*replayableSource
	before int
}

func (g *partialSource) Run(ctx context.Context, text sources.TextFormat, from sources.Positions, to *sources.Buffer) error {
	if g.before == 0 {
		return g.replayableSource.Run(ctx, text, from, to)
	}
	part := &replayableSource{fragments: map[string][]record{}, seed: g.seed}
	for name, records := range g.fragments {
		part.fragments[name] = records[:slices.IndexFunc(records, func(r record) bool { return r.at >= g.before })]
	}
	err := part.Run(ctx, text, from, to)
	<-ctx.Done()
	return err
}

// untilWritten runs leases until the sink has more rows. Then the driver dies without its last checkpoint.
func (p *leaseRunner) untilWritten(to *flakyTable) {
	var saved leaseRunner
	for before := len(to.rows); len(to.rows) == before; {
		saved = *p
		p.runLease()
	}
	p.checkpoint, p.leases, p.late = saved.checkpoint, saved.leases, saved.late
	p.closeStep()
	p.step = p.newStep()
}

func lateBy(late time.Duration) *pb.Follow {
	return &pb.Follow{Latency: durationpb.New(time.Millisecond), Late: durationpb.New(late), Idle: durationpb.New(time.Hour), KeepLate: true}
}

const someStart = 1_500_000_000 // the start of a minute

// Each kind of window must give the expected result, even though checkpoints are lost and the query is replaced.
func TestWindows_EachKindMatchesModel(t *testing.T) {
	longtest.Skip(t)
	for _, test := range []struct {
		name, query string
		model       func(*replayableSource) map[row]int
	}{
		{"hopping", hoppingCounts, (*replayableSource).hopCounts},
		{"sessions", sessionCounts, (*replayableSource).sessionCounts},
		{"ranked", tumblingCounts + onlyLargest, largestOf((*replayableSource).counts)},
		{"ranked in a stage", hoppingCounts + "; FROM input" + onlyLargest, largestOf((*replayableSource).hopCounts)},
	} {
		for seed := range longtest.Size[uint64](1, 4) {
			t.Run(fmt.Sprint(test.name, seed), func(t *testing.T) {
				t.Parallel()
				r := rand.New(rand.NewPCG(seed, 9))
				from, to := &partialSource{replayableSource: &replayableSource{fragments: map[string][]record{}, seed: seed}}, &flakyTable{random: r, fails: 0.1}
				for at := someStart; at < someStart+400; at += r.IntN(3) {
					name := fmt.Sprint(r.IntN(2))
					from.fragments[name] = append(from.fragments[name], record{at - r.IntN(7), fmt.Sprint("k", r.IntN(3))})
				}
				// The first query's state holds partial aggregates, and the second query's state holds whole
				// records.
				queries := []string{test.query, strings.Replace(test.query, "count(*)", "len(list(key))", 1)}
				p := newLeaseRunner(t, &workpb.JobContext{JobId: "old"}, queries[seed%2], lateBy(6*time.Second), from, from.replayableSource, to)
				for i := range 3 {
					from.before = someStart + 100*(i+1)
					p.untilWritten(to)
				}
				if from.before = 0; seed/2%2 == 1 {
					p = newLeaseRunner(t, &workpb.JobContext{JobId: "next", WriterId: "old"}, queries[1-seed%2], lateBy(6*time.Second), from, from.replayableSource, to)
				}
				for !p.ended {
					p.runLease()
				}
				to.hasExactly(t, test.model(from.replayableSource))
			})
		}
	}
}

// A window closes as soon as the watermark has reached its end, and a late record never reopens it.
func TestWindows_LateRecordDoesNotReopenWindow(t *testing.T) {
	longtest.Skip(t)
	for query, test := range map[string]struct {
		seconds []int       // the last two come after a window has closed
		want    map[int]int // the expected count for each window start
	}{
		hoppingCounts: {[]int{5, 11, 12, 6}, map[int]int{-20: 1, -10: 4, 0: 4, 10: 2}},
		sessionCounts: {[]int{3, 6, 11, 12, 9}, map[int]int{3: 2, 11: 2}},
	} {
		from, to := &partialSource{replayableSource: &replayableSource{fragments: map[string][]record{}}, before: someStart + 12}, &flakyTable{random: rand.New(rand.NewPCG(1, 9))}
		for _, second := range test.seconds {
			from.fragments["f"] = append(from.fragments["f"], record{someStart + second, "k"})
		}
		p := newLeaseRunner(t, &workpb.JobContext{JobId: "job"}, query, lateBy(time.Second), from, from.replayableSource, to)
		p.untilWritten(to)
		for from.before = 0; !p.ended; {
			p.runLease()
		}
		want := map[row]int{}
		for start, n := range test.want {
			want[groupAt(someStart+start, "k")] = n
		}
		if to.hasExactly(t, want); p.late != 1 {
			t.Errorf("%s: %d late records, want 1", query, p.late)
		}
	}
}

// One empty hopping window resolves an alert.
func TestAlerts_EmptyHoppingWindowResolvesAlert(t *testing.T) {
	longtest.Skip(t)
	from := &replayableSource{fragments: map[string][]record{"f": {{someStart, "k"}, {someStart + 40, "k"}}}}
	var alerts bytes.Buffer
	p := &leaseRunner{t: t, random: rand.New(rand.NewPCG(1, 1)), newStep: planStream(t, &workpb.JobContext{JobId: "job"}, hoppingCounts, lateBy(0), from, stream.Deps{
		OpenSource: func(context.Context) (sources.Source, error) { return from, nil },
		OpenSink:   func() (sink.Sink, error) { return &webhook.Webhook{Spec: &pb.Webhook{}, DryRunOutput: &alerts}, nil },
	})}
	for p.step = p.newStep(); !p.ended; {
		p.runLease()
	}
	if got := regexp.MustCompile("firing|resolved").FindAllString(alerts.String(), -1); fmt.Sprint(got) != "[firing resolved firing]" {
		t.Errorf("got the alerts\n%s", &alerts)
	}
}
