//go:build cgo

package stream_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/sink/webhook"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/tests/longtest"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// record is one of a fragment: when it was, and to whom it belongs.
type record struct {
	at  int // in seconds
	key string
}

func (r record) line() string {
	return fmt.Sprintf(`{"ts":"%s","pad":"x","key":"%s"}`+"\n", time.Unix(int64(r.at), 0).UTC().Format("2006-01-02 15:04:05"), r.key)
}

// log is a topic: it can be read again from any position, in pieces that differ each time.
type log struct {
	fragments map[string][]record
	sample    []byte // in place of the first records
	seed      uint64
	runs      atomic.Uint64
}

func (l *log) Sample(context.Context) ([]byte, string, error) {
	if l.sample != nil {
		return l.sample, "", nil
	}
	var text []byte
	for _, name := range slices.Sorted(maps.Keys(l.fragments)) {
		text = append(text, l.fragments[name][0].line()...)
	}
	return text, "", nil
}

func (l *log) Since(context.Context, time.Time) (sources.Positions, error) { return nil, nil }

func (l *log) Run(ctx context.Context, _ sources.Text, from sources.Positions, to *sources.Buffer) error {
	at, random := sources.Positions{}, rand.New(rand.NewPCG(l.seed, l.runs.Add(1)))
	for name := range l.fragments {
		at[name] = from[name]
		to.Expect(name)
	}
	for len(at) > 0 {
		for _, name := range slices.Sorted(maps.Keys(at)) {
			records := l.fragments[name][at[name]:]
			n := min(random.IntN(20), len(records))
			p := sources.Piece{Fragment: name, Name: name, From: at[name], To: at[name] + int64(n), Came: time.Now()}
			for i, r := range records[:n] {
				p.Text, p.Ends = append(p.Text, r.line()...), append(p.Ends, sources.End{Bytes: len(r.line()), Position: p.From + int64(i) + 1})
			}
			if n > 0 {
				if err := to.Put(ctx, p); err != nil {
					return err
				}
			}
			if at[name] = p.To; n == len(records) {
				to.Rest(name)
				delete(at, name)
			}
		}
	}
	return nil
}

// table is a sink that fails at times, before it has committed or behind that.
type table struct {
	lock   sync.Mutex
	rows   []row
	mark   []byte
	owner  int
	random *rand.Rand
	fails  float64
}

type row struct {
	T   string
	Key string
	N   int
}

type writer struct {
	*table
	number int
}

var errBroken = errors.New("the connection broke")

func (w *writer) Last(context.Context) ([]byte, error) { return w.mark, nil }

func (*writer) Check(context.Context) error { return nil }

func (w *writer) Fence(context.Context) ([]byte, error) {
	w.lock.Lock()
	defer w.lock.Unlock()
	w.owner++
	w.number = w.owner
	return w.mark, nil
}

func (w *writer) Commit(_ context.Context, r *sink.Results, mark []byte) error {
	w.lock.Lock()
	defer w.lock.Unlock()
	if w.number != w.owner || w.random.Float64() < w.fails/2 {
		return errBroken
	}
	for _, batch := range r.Records {
		var text bytes.Buffer
		encoder, err := format.NewEncoder(pb.Format_FORMAT_JSON, &text, batch.Schema(), format.EncoderOptions{})
		if err == nil {
			err = errors.Join(encoder.Write(batch), encoder.Close())
		}
		if err != nil {
			return err
		}
		for d := json.NewDecoder(&text); d.More(); {
			var next row
			if err := d.Decode(&next); err != nil {
				return err
			}
			w.rows = append(w.rows, next)
		}
	}
	w.mark = slices.Clone(mark)
	if w.random.Float64() < w.fails/2 {
		return errBroken
	}
	return nil
}

func (w *writer) Close() error { return nil }

// bytesOf is an output in memory.
type bytesOf struct {
	processor.Output
	bytes.Buffer
}

func (b *bytesOf) Write(p []byte) (int, error) { return b.Buffer.Write(p) }

// player runs a query over a log, from checkpoint to checkpoint, of which some are lost with
// their worker.
type player struct {
	t          testing.TB
	random     *rand.Rand
	fails      float64
	step       processor.Step
	again      func() processor.Step
	checkpoint []byte
	late       int64
	leases     int64 // that were done
	ended      bool
	notes      []*pb.Note
}

// play runs a query over a log until it ends, and returns how many records were late.
func play(t testing.TB, query string, follow *pb.Follow, input sources.Source, from *log, to *table) (late int64) {
	p := newPlayer(t, &workpb.JobContext{JobId: "job"}, query, follow, input, from, to)
	for !p.ended {
		p.lease()
	}
	return p.late
}

func newPlayer(t testing.TB, job *workpb.JobContext, query string, follow *pb.Follow, input sources.Source, from *log, to *table, options ...func(*stream.Deps)) *player {
	deps := stream.Deps{
		Every:  time.Duration(to.random.IntN(30)) * time.Millisecond,
		Source: func() (sources.Source, error) { return input, nil },
		Sink:   func() (sink.Sink, error) { return &writer{table: to}, nil },
	}
	for _, set := range options {
		set(&deps)
	}
	p := &player{t: t, random: to.random, fails: to.fails, again: following(t, job, query, follow, from, deps)}
	p.step = p.again()
	return p
}

// following plans a query over JSON that never ends, and returns what makes its step.
func following(t testing.TB, job *workpb.JobContext, query string, follow *pb.Follow, from sources.Source, deps stream.Deps) func() processor.Step {
	engine := sql.NewEngine(sql.Options{Idle: stream.Instances})
	t.Cleanup(func() { engine.Close() })
	source := job.GetSpec().GetSource()
	if source == nil {
		source = &pb.Source{Files: []string{"input"}, Format: pb.Format_FORMAT_JSON}
	}
	if windowed, _ := regexp.MatchString(`time_bucket|session_|DISTINCT.*ORDER BY`, query); !windowed { // other queries refuse these options
		follow = proto.CloneOf(follow)
		follow.Late, follow.Idle, follow.KeepLate = nil, nil, false
	}
	job.Spec = &pb.JobSpec{Source: source, Follow: follow, Delay: job.GetSpec().GetDelay(), Tables: job.GetSpec().GetTables(), Bookmark: job.GetSpec().GetBookmark()}
	job.Spec.IfChanged = []pb.IfChanged{pb.IfChanged_IF_CHANGED_KEEP}
	for stage := range strings.SplitSeq(query, ";") {
		job.Spec.Stages = append(job.Spec.Stages, &pb.Stage{Processor: &pb.Stage_Sql{Sql: stage}})
	}
	plan, err := planner.Plan(t.Context(), job, planner.Deps{Store: deps.Store, EarlierStream: stream.Earlier, Queries: engine.Planner, Begin: func(ctx context.Context, _ *pb.JobSpec) (*planner.Beginning, error) {
		text, _, err := from.Sample(ctx)
		if err != nil {
			return nil, err
		}
		path := filepath.Join(t.TempDir(), "start")
		return &planner.Beginning{Path: path}, os.WriteFile(path, text, 0o600)
	}})
	if err != nil {
		t.Fatal(err)
	}
	job.Plan = plan
	if err := planner.Verify(t.Context(), &workpb.JobContext{Spec: job.Spec, Plan: &workpb.Plan{}, Stage: plan.GetStages()[0]}, planner.Deps{Queries: engine.Planner}); err != nil {
		t.Fatal(err)
	}
	deps.Make = func(s *workpb.Step) (processor.Step, error) {
		if s.GetSql() == nil {
			return nil, fmt.Errorf("no step %v", s)
		}
		return engine.Step(s.GetSql(), nil), nil
	}
	return func() processor.Step { return stream.New(plan.GetStages()[0].GetSteps()[0].GetStream(), job, deps) }
}

// lease goes on to the next checkpoint.
func (p *player) lease() {
	var counted, aside int64
	ended := false
	a := attempt(p.leases, 1+uint32(p.random.IntN(6)))
	a.Last, a.Count = func() { ended = true }, func(name string, n int64) { counted += n }
	a.Skip = func(*processor.BadRecord) error { aside++; return nil }
	a.LogNote = func(n *pb.Note) { p.notes = append(p.notes, n) }
	in := checkpointOf(p.checkpoint)
	out := &bytesOf{}
	switch err := p.step.Run(p.t.Context(), a, in, out); {
	case err != nil && !errors.Is(err, errBroken):
		p.t.Fatal(err)
	case err != nil:
	case !ended && p.random.Float64() < p.fails: // its worker died before it could report
		p.leave()
		p.step = p.again()
	default:
		if aside != counted {
			p.t.Errorf("%d records were late, and %d were set aside", counted, aside)
		}
		p.checkpoint, p.late, p.leases, p.ended = out.Bytes(), p.late+counted, p.leases+1, ended
	}
}

// leave ends what waits for a lease.
func (p *player) leave() {
	if err := p.step.Close(); err != nil {
		p.t.Fatal(err)
	}
}

// random makes a log of some fragments whose times go up, each at its own pace, and fall
// back by less than so many seconds.
func random(r *rand.Rand, jitter int) *log {
	l := &log{fragments: map[string][]record{}, seed: r.Uint64()}
	for f := range 1 + r.IntN(4) {
		at, records := 1_500_000_000+r.IntN(50), []record{}
		for range 1 + r.IntN(400) {
			at += r.IntN(3)
			records = append(records, record{at - r.IntN(jitter+1), string(rune('a' + r.IntN(3)))})
		}
		l.fragments[fmt.Sprint("f", f)] = records
	}
	return l
}

// counts is the model: how many records there are of each key in each window of ten seconds.
func (l *log) counts() map[row]int {
	all := map[row]int{}
	for _, records := range l.fragments {
		for _, r := range records {
			start := r.at - (r.at-946857600)%10 // windows are counted from 2000-01-03
			all[row{T: time.Unix(int64(start), 0).UTC().Format("2006-01-02 15:04:05"), Key: r.key}]++
		}
	}
	return all
}

// missingIn returns how many records the counts of windows lack. No window may come twice.
func (l *log) missingIn(t *testing.T, rows []row) int64 {
	want, missing := l.counts(), 0
	for _, got := range rows {
		of := row{T: got.T, Key: got.Key}
		n, known := want[of]
		if !known || got.N > n {
			t.Errorf("%+v was told, and there are %d, or it was told twice", got, n)
		}
		delete(want, of)
		missing += n - got.N
	}
	for _, n := range want {
		missing += n
	}
	return int64(missing)
}

// Whatever the cut, the interleaving and the faults, each window is told once, and has all of
// its records, unless they were too late, which are counted.
func TestWindows(t *testing.T) {
	for seed := range longtest.Size[uint64](3, 40) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			r := rand.New(rand.NewPCG(seed, 1))
			jitter, lateness := r.IntN(8), r.IntN(8)
			from, to := random(r, jitter), &table{random: r, fails: []float64{0, 0.1, 0.4}[r.IntN(3)]}
			query := "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key"
			if r.IntN(2) == 0 { // which can't be taken apart
				query = "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, len(list(key)) AS n FROM input GROUP BY t, key"
			}
			late := play(t, query, &pb.Follow{
				Latency: durationpb.New(time.Millisecond), Late: durationpb.New(time.Duration(lateness) * time.Second), Idle: durationpb.New(time.Hour), KeepLate: true,
			}, from, from, to)
			missing := from.missingIn(t, to.rows)
			if missing != late || jitter <= lateness && late > 0 {
				t.Errorf("%d records are missing, and %d were late, by up to %d s where %d are allowed", missing, late, jitter, lateness)
			}
		})
	}
}

// Records may have members later that none of the first had, however many those were.
func TestNewMembers(t *testing.T) {
	const n = 30
	first := record{1_500_000_000, "a"}
	from, to := &log{fragments: map[string][]record{}, sample: bytes.Repeat([]byte(first.line()), 100_000)}, &table{random: rand.New(rand.NewPCG(1, 6))}
	for range n {
		from.fragments["f"] = append(from.fragments["f"], record{first.at, `a","more":"b`})
	}
	play(t, "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key", &pb.Follow{}, from, from, to)
	if len(to.rows) != 1 || to.rows[0].N != n {
		t.Errorf("%+v was told of %d records", to.rows, n)
	}
}

// turns is a log whose fragments are read one behind the other, and which ends when it is told
// to.
type turns struct {
	*log
	ends bool
}

func (l *turns) Run(ctx context.Context, _ sources.Text, from sources.Positions, to *sources.Buffer) error {
	names := slices.Sorted(maps.Keys(l.fragments))
	for _, name := range names {
		to.Expect(name)
	}
	for _, name := range names {
		one := &log{fragments: map[string][]record{name: l.fragments[name]}, seed: l.seed}
		if err := one.Run(ctx, sources.Text{}, from, to); err != nil {
			return err
		}
		for size := int64(1); size > 0 && ctx.Err() == nil; size, _, _, _ = to.Waiting() {
			runtime.Gosched()
		}
	}
	if !l.ends {
		<-ctx.Done()
	}
	return nil
}

// Fragments that had nothing to read before a pause are waited for behind it: else what came
// into one of them meanwhile would be late for what came into another.
func TestNobodyIsIdleBehindAPause(t *testing.T) {
	longtest.Skip(t)
	r := rand.New(rand.NewPCG(1, 5))
	before, all := &log{fragments: map[string][]record{}}, &log{fragments: map[string][]record{}}
	const start, pause = 1_500_000_000, 1_500_000_100 // both are starts of windows
	for _, name := range []string{"a", "b"} {
		for at := start; at < pause+100; at++ {
			all.fragments[name] = append(all.fragments[name], record{at, "k"})
		}
		before.fragments[name] = all.fragments[name][:pause-start]
	}
	from, to := &turns{log: before}, &table{random: r}
	follow := &pb.Follow{Latency: durationpb.New(time.Millisecond), Late: durationpb.New(0), Idle: durationpb.New(10 * time.Millisecond)}
	p := newPlayer(t, &workpb.JobContext{JobId: "job"}, "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key", follow, from, before, to)
	for len(to.rows) < len(before.counts()) {
		p.lease()
	}
	p.leave()
	from.log, from.ends, p.step = all, true, p.again()
	for !p.ended {
		p.lease()
	}
	want := all.counts()
	for _, got := range to.rows {
		if of := (row{T: got.T, Key: got.Key}); want[of] != got.N {
			t.Errorf("%+v was told, and there are %d", got, want[of])
		}
	}
	if len(to.rows) != len(want) || p.late > 0 {
		t.Errorf("%d windows were told of %d, and %d records were late", len(to.rows), len(want), p.late)
	}
}

// A job that takes the place of another tells of each window that one has not told of, with
// all of its records, wherever that happens.
func TestReplaced(t *testing.T) {
	longtest.Skip(t)
	for seed := range longtest.Size[uint64](10, 40) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			r := rand.New(rand.NewPCG(seed, 4))
			from, to := random(r, 3), &table{random: r, fails: []float64{0, 0.2}[r.IntN(2)]}
			follow := &pb.Follow{Latency: durationpb.New(time.Millisecond), Late: durationpb.New(4 * time.Second), Idle: durationpb.New(time.Hour)}
			queries := []string{
				"SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key",
				"SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, len(list(key)) AS n FROM input GROUP BY t, key",
			}
			old := newPlayer(t, &workpb.JobContext{JobId: "old"}, queries[r.IntN(2)], follow, from, from, to)
			for range r.IntN(8) {
				old.lease()
			}
			next := newPlayer(t, &workpb.JobContext{JobId: "next", Writer: "old"}, queries[r.IntN(2)], follow, from, from, to)
			if r.IntN(2) == 0 { // that of the old one is kept
				next.checkpoint = old.checkpoint
			}
			for next.leases == 0 {
				next.lease()
			}
			for range r.IntN(4) {
				old.lease()
			}
			if old.leave(); old.ended {
				return
			}
			for !next.ended {
				next.lease()
			}
			want := from.counts()
			for _, got := range to.rows {
				if of := (row{T: got.T, Key: got.Key}); want[of] != got.N {
					t.Errorf("%+v was told, and there are %d, or it was told twice", got, want[of])
				} else {
					delete(want, of)
				}
			}
			if len(want) > 0 {
				t.Errorf("nothing was told of %v", want)
			}
		})
	}
}

// Records without a time are told, unless they are dropped or written at once. The input's end writes their window.
func TestRecordsWithoutATimeAreTold(t *testing.T) {
	const times, tumbles = "SELECT if(key = 'b', NULL, ts) AS ts, key FROM input; ", "time_bucket(INTERVAL '10 s', ts)"
	from := &log{fragments: map[string][]record{"f": {{someStart, "a"}, {someStart, "b"}, {someStart + 1, "a"}}}}
	for _, c := range []struct {
		count, where, window string
		results              pb.Results
		told, written        bool
	}{
		{"count(*)", "true", tumbles, 0, true, true},
		{"len(list(key))", "true", tumbles, 0, true, true},
		{"count(*)", "true", "time_buckets(INTERVAL '20 s', INTERVAL '10 s', ts)", 0, true, true},
		{"count(*)", "true", "session_start(INTERVAL '10 s', ts)", 0, true, true},
		{"count(*)", "ts IS NOT NULL", tumbles, 0, false, false},
		{"count(*)", "true", "time_bucket(INTERVAL '10 s', coalesce(ts, '2017-07-14 02:40:00'))", 0, false, true}, // someStart: no record is late
		{"count(*)", "true", tumbles, pb.Results_RESULTS_CHANGES, false, true},
	} {
		to := &table{random: rand.New(rand.NewPCG(1, 9))}
		query := times + fmt.Sprintf("SELECT %s AS t, key, %s AS n FROM input WHERE %s GROUP BY t, key", c.window, c.count, c.where)
		p := newPlayer(t, &workpb.JobContext{JobId: "job"}, query, &pb.Follow{Results: c.results}, from, from, to)
		for !p.ended {
			p.lease()
		}
		told := note.StreamTimeless.In(p.notes).GetValues()["records"] == "1 record"
		if written := slices.ContainsFunc(to.rows, func(r row) bool { return r.Key == "b" }); told != c.told || written != c.written {
			t.Errorf("%s: the notes are %v, and the rows %v", query, p.notes, to.rows)
		}
	}
}

func TestAnUpdateTellsOfOtherWindows(t *testing.T) {
	const query = "SELECT time_bucket(INTERVAL '%d s', ts) AS t, count(%s) AS n FROM input GROUP BY t"
	for size, want := range map[int]bool{10: false, 60: true} {
		from, to := &gradual{log: &log{fragments: map[string][]record{}}, before: someStart + 50}, &table{random: rand.New(rand.NewPCG(1, 9))}
		for i := range 120 {
			from.fragments["f"] = append(from.fragments["f"], record{someStart + i, "a"})
		}
		p := newPlayer(t, &workpb.JobContext{JobId: "old"}, fmt.Sprintf(query, 10, "*"), lateBy(time.Second), from, from.log, to)
		p.untilWritten(to)
		from.before = 0
		for p = newPlayer(t, &workpb.JobContext{JobId: "next", Writer: "old"}, fmt.Sprintf(query, size, "ts"), lateBy(time.Second), from, from.log, to); !p.ended; {
			p.lease()
		}
		if told := note.OtherWindows.In(p.notes) != nil; told != want {
			t.Errorf("windows of %d s: %v", size, p.notes)
		}
	}
}

// The last that is told of each group is what a query over all records gives.
func TestChanges(t *testing.T) {
	for seed := range longtest.Size[uint64](5, 20) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			r := rand.New(rand.NewPCG(seed, 2))
			from, to := random(r, 5), &table{random: r, fails: []float64{0, 0.1, 0.4}[r.IntN(3)]}
			play(t, "SELECT key, count(*) AS n FROM input GROUP BY key", &pb.Follow{Latency: durationpb.New(time.Millisecond)}, from, from, to)
			want, got := map[string]int{}, map[string]int{}
			for of, n := range from.counts() {
				want[of.Key] += n
			}
			for _, told := range to.rows {
				if told.N <= got[told.Key] {
					t.Errorf("%+v was told after %d", told, got[told.Key])
				}
				got[told.Key] = told.N
			}
			if !maps.Equal(got, want) {
				t.Errorf("%v, want %v", got, want)
			}
		})
	}
}

// Rows that are only filtered are told once.
func TestRows(t *testing.T) {
	for seed := range longtest.Size[uint64](2, 10) {
		r := rand.New(rand.NewPCG(seed, 3))
		from, to := random(r, 5), &table{random: r, fails: 0.3}
		play(t, "SELECT ts AS t, key, 1 AS n FROM input WHERE key <> 'b'", &pb.Follow{Latency: durationpb.New(time.Millisecond)}, from, from, to)
		want, got := map[string]int{}, map[string]int{}
		for of, n := range from.counts() {
			if of.Key != "b" {
				want[of.Key] += n
			}
		}
		for _, told := range to.rows {
			got[told.Key]++
		}
		if !maps.Equal(got, want) {
			t.Errorf("seed %d: %v, want %v", seed, got, want)
		}
	}
}

// An alert is there as long as each window has it, whether the others have rows that its query
// leaves out or groups that it does, and also at the end of the input.
func TestAlertsOfWindows(t *testing.T) {
	bad := []int{2, 3, 5, 8}
	from := &log{fragments: map[string][]record{"a": nil}}
	for i := range 9 * 12 {
		r := record{1_500_000_000 + 5*i, "ok"}
		if slices.Contains(bad, i/12) {
			r.key = "bad"
		}
		from.fragments["a"] = append(from.fragments["a"], r)
	}
	for _, of := range []string{"WHERE key = 'bad' GROUP BY t", "GROUP BY t HAVING bool_or(key = 'bad')"} {
		var told bytes.Buffer
		p := &player{t: t, random: rand.New(rand.NewPCG(1, 1)), again: following(t, &workpb.JobContext{JobId: "job"},
			"SELECT time_bucket(INTERVAL '1 minute', ts) AS t, count(*) AS n FROM input "+of, &pb.Follow{Latency: durationpb.New(time.Millisecond)}, from, stream.Deps{
				Every:  time.Minute,
				Source: func() (sources.Source, error) { return from, nil },
				Sink:   func() (sink.Sink, error) { return &webhook.Webhook{To: &pb.Webhook{}, Print: &told}, nil },
			})}
		for p.step = p.again(); !p.ended; {
			p.lease()
		}
		var got []string
		for line := range bytes.Lines(told.Bytes()) {
			var alert struct {
				Status string
				Since  time.Time
			}
			if err := json.Unmarshal(line, &alert); err != nil {
				t.Fatal(err)
			}
			got = append(got, fmt.Sprintf("%s %d", alert.Status, (alert.Since.Unix()-1_500_000_000)/60))
		}
		if want := "[firing 2 resolved 2 firing 5 resolved 5 firing 8]"; fmt.Sprint(got) != want {
			t.Errorf("%s: %v, want %s", of, got, want)
		}
	}
}
