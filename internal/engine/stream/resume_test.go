//go:build cgo

package stream_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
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
)

const (
	perWindow        = "SELECT time_bucket(INTERVAL '1 minute', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key"
	statefulFunction = "SELECT key, count(*) AS n FROM input GROUP BY key"
)

// jobSequence is a series of stream jobs. Each job replaces the previous job, and runs to the end of its input.
type jobSequence struct {
	t                  *testing.T
	follow             *pb.Follow
	stop               chan struct{}
	to                 flakyTable
	checkpoint         []byte
	jobs               int
	late, deadLettered int64
	reason             string // why the last bad record was dead-lettered

	report func(*pb.StreamStatus)
	log    func([]byte)
}

// next runs one job and returns its results, sorted, as in "a=1 b=2".
func (r *jobSequence) next(query string, from sources.Source) string {
	// Set a delay, so that chunks that arrive at the same virtual time go into one epoch.
	job := &workpb.JobContext{JobId: fmt.Sprint("job", r.jobs), Spec: &pb.JobSpec{StartAfter: durationpb.New(time.Millisecond)}}
	if r.jobs++; r.jobs > 1 {
		job.WriterId = "job0"
	}
	r.to.rows, r.to.random = nil, rand.New(rand.NewPCG(1, 1))
	step := planStream(r.t, job, query, r.follow, from, stream.Deps{
		StopRequested: r.stop,
		OpenSource:    func(context.Context) (sources.Source, error) { return from, nil },
		OpenSink:      func() (sink.Sink, error) { return &flakyTableWriter{flakyTable: &r.to}, nil },
	})()
	ended := false
	for lease := int64(0); !ended; lease++ {
		a, out := attempt(lease, 1), &memoryOutput{}
		a.MarkLastBatch, a.AddToCounter = func() { ended = true }, func(_ string, n int64) { r.late += n }
		if r.report != nil {
			a.ReportStreamStatus = func(s *pb.StreamStatus, _ *workpb.StreamBatches) { r.report(s) }
		}
		a.Log = r.log
		a.MaySkipBadRecords, a.SkipBadRecord = true, func(bad *processor.BadRecord) error {
			r.deadLettered, r.reason = r.deadLettered+1, bad.Reason
			return nil
		}
		if err := step.Run(r.t.Context(), a, checkpointOf(r.checkpoint), out); err != nil {
			r.t.Fatal(err)
		}
		r.checkpoint = out.Bytes()
	}
	var results []string
	for _, row := range r.to.rows {
		results = append(results, fmt.Sprintf("%s=%d", row.Key, row.N))
	}
	slices.Sort(results)
	return strings.Join(results, " ")
}

// scriptedSource is a scripted source for tests in virtual time. Each entry of the script is one epoch, and maps
// fragments to their new text.
type scriptedSource struct {
	replayableSource
	epochs []map[string]string
}

func (s *scriptedSource) Run(ctx context.Context, _ sources.TextFormat, from sources.Positions, to *sources.Buffer) error {
	at := sources.Positions{}
	for _, epoch := range s.epochs {
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return ctx.Err()
		}
		for name, text := range epoch {
			p := sources.Chunk{Fragment: name, DisplayName: name, From: at[name], To: at[name] + int64(len(text)), Text: []byte(text), ProducedAt: time.Now()}
			if at[name] = p.To; p.To <= from[name] {
				continue
			}
			if err := to.Put(ctx, p); err != nil {
				return err
			}
		}
	}
	return nil
}

// After a restart the wall clock closes no window until the source has listed its fragments.
func TestWindows_WaitForSourceToStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		line := record{int(time.Now().Unix()), "a"}.line()
		r, from := &jobSequence{t: t, follow: &pb.Follow{}, stop: make(chan struct{})}, &scriptedSource{replayableSource{sample: []byte(line)}, []map[string]string{{"f": line}}}
		from.epochs = append(from.epochs, nil, nil, from.epochs[0])
		time.AfterFunc(2*time.Second, func() { close(r.stop) })
		r.next(perWindow, from)
		time.Sleep(time.Hour)
		r.stop = nil
		if got := r.next(perWindow, from); got != "a=2" {
			t.Errorf("got %q, want a=2", got)
		}
	})
}

// The records of an open window are no output. The window closes with the fifth epoch, and nothing follows.
func TestStatus_ReportsTimeOfLastOutput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		early, late := map[string]string{"f": record{0, "a"}.line()}, map[string]string{"f": record{3600, "a"}.line()}
		seen := map[time.Duration]bool{}
		r := &jobSequence{t: t, follow: &pb.Follow{}, report: func(s *pb.StreamStatus) {
			if s.Visible != nil {
				seen[s.Visible.AsTime().Sub(began).Truncate(time.Second)] = true
			}
		}}
		r.next(perWindow, &scriptedSource{replayableSource{sample: []byte(early["f"])}, []map[string]string{early, early, early, early, late, late, late, late, nil}})
		delete(seen, 9*time.Second) // the end of the input closes the second window
		if len(seen) != 1 || !seen[5*time.Second] {
			t.Errorf("output appeared after %v, want 5s", seen)
		}
	})
}

func TestDeadLetters_EachBadRecordIsSavedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, line := &jobSequence{t: t, follow: &pb.Follow{}}, record{0, "a"}.line()
		got := r.next(perWindow, &scriptedSource{replayableSource{sample: []byte(line)}, []map[string]string{{"f": line + "not json\n", "g": line + "not json\n"}}})
		if got != "a=2" || r.deadLettered != 2 {
			t.Errorf("got %q and %d bad records, want a=2 and 2", got, r.deadLettered)
		}
	})
}

// The field takes the type of its first value, so a later string is a bad record unless nothing reads it.
func TestSchema_NumberInFieldSampledAsNull(t *testing.T) {
	const sample = `{"key":"a","v":null}` + "\n"
	const text = sample + `{"key":"b","v":9}` + "\n" + `{"key":"c","v":"7"}` + "\n"
	for _, c := range []struct {
		query, want string
		bad         int64
	}{
		{"SELECT key, 1 AS n FROM input WHERE v::VARCHAR > '5'", "b=1", 1},
		{"SELECT key, 1 AS n, v FROM input", "a=1 b=1", 1},
		{"SELECT key, 1 AS n FROM input", "a=1 b=1 c=1", 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			r := &jobSequence{t: t, follow: &pb.Follow{}}
			got := r.next(c.query, &scriptedSource{replayableSource{sample: []byte(sample)}, []map[string]string{{"f": text}}})
			if got != c.want || r.deadLettered != c.bad || c.bad > 0 && !strings.Contains(r.reason, "--types 'v VARCHAR'") {
				t.Errorf("%s: got %q and %d bad records (%s), want %q and %d", c.query, got, r.deadLettered, r.reason, c.want, c.bad)
			}
		})
	}
}

// The query yields as many rows as it reads records, but all rows come from the records of one fragment. The rows
// must not advance the other fragment's watermark.
func TestWindows_RowsAdvanceOnlyOwnFragmentWatermark(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, ahead := &jobSequence{t: t, follow: &pb.Follow{Idle: durationpb.New(time.Hour)}}, record{3600, "bb"}.line()
		from := &scriptedSource{replayableSource{sample: []byte(ahead)}, []map[string]string{{"f": record{0, "-"}.line(), "g": ahead}, {"f": record{1, "a"}.line()}}}
		if got := r.next("SELECT ts, unnest(regexp_extract_all(key, '[a-z]')) AS key FROM input;"+perWindow, from); got != "a=1 b=2" {
			t.Errorf("got %q with %d late records, want a=1 b=2", got, r.late)
		}
	})
}

// quietSource is a source that gives its sample, and is then quiet for 20 s of virtual time.
type quietSource struct{ replayableSource }

func (s *quietSource) Run(ctx context.Context, _ sources.TextFormat, _ sources.Positions, to *sources.Buffer) error {
	err := to.Put(ctx, sources.Chunk{Fragment: "a", To: int64(len(s.sample)), Text: s.sample, ProducedAt: time.Now()})
	to.MarkIdle("a")
	select {
	case <-time.After(20 * time.Second):
	case <-ctx.Done():
	}
	return err
}

// A DISTINCT writes its rows at once, so a quiet file with old records holds nothing back.
func TestWindows_OnlyGroupByWaitsForIdleFile(t *testing.T) {
	for query, waits := range map[string]bool{
		"SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, key, count(*) AS n FROM input GROUP BY ALL": true,
		"SELECT DISTINCT time_bucket(INTERVAL '1 minute', ts) AS minute, key, 1 AS n FROM input":            false,
	} {
		synctest.Test(t, func(t *testing.T) {
			var logged, held bool
			r := &jobSequence{t: t, follow: &pb.Follow{}}
			r.log = func(line []byte) { logged = logged || strings.Contains(string(line), "windows wait for more") }
			r.report = func(s *pb.StreamStatus) { held = held || s.GetHeldBackBy() != "" }
			r.next(query, &quietSource{replayableSource{sample: []byte(record{1, "k"}.line())}})
			if logged != waits || held != waits {
				t.Errorf("%s: the log says that windows wait: %t; the report: %t", query, logged, held)
			}
		})
	}
}

func TestStatus_NamesFragmentHoldingWatermark(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		at := func(second int) string { return record{second, "k"}.line() }
		var last *pb.StreamStatus
		r := &jobSequence{t: t, follow: &pb.Follow{}, report: func(s *pb.StreamStatus) { last = s }}
		r.next("SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, key, count(*) AS n FROM input GROUP BY ALL", &scriptedSource{
			replayableSource: replayableSource{sample: []byte(at(0))},
			epochs:           []map[string]string{{"a": at(1), "b": at(2)}, {"a": at(500), "b": at(70)}, {"a": at(3)}, {}, {}, {}},
		})
		if last.GetHeldBackBy() != "b" || last.GetWatermark().GetSeconds() != 69 || last.GetLateRecords() != 1 {
			t.Errorf("the report is %v", last)
		}
		if p := last.GetPartitions(); len(p) != 2 || p[0].GetName() != "b" || p[1].GetEventTime().GetSeconds() != 500 {
			t.Errorf("the partitions are %v", p)
		}
		if w := last.GetWindows(); len(w) != 1 || w[0].GetStart() == nil || w[0].GetStart().GetSeconds() != 0 || w[0].GetRows() != 1 {
			t.Errorf("the windows are %v", w)
		}
	})
}

// slowListing is a source that announces its fragments one by one, with a pause after each. Then it follows its
// script.
type slowListing struct {
	scriptedSource
	fragments []string
	pause     time.Duration
}

func (s *slowListing) Run(ctx context.Context, text sources.TextFormat, from sources.Positions, to *sources.Buffer) error {
	for _, name := range s.fragments {
		to.MarkHasInput(name)
		time.Sleep(s.pause)
	}
	return s.scriptedSource.Run(ctx, text, from, to)
}

// After a restart, the fragment that the source announces first doesn't close the windows of the other fragments.
// If a changed query needs a replay, the replay waits for all fragments too.
func TestWindows_WaitForAllFragmentsToBeAnnounced(t *testing.T) {
	for _, query := range []string{perWindow, strings.Replace(perWindow, "count(*)", "len(list(key))", 1)} {
		synctest.Test(t, func(t *testing.T) {
			early, later := record{0, "a"}.line(), record{600, "b"}.line()
			epochs := []map[string]string{{"ahead": later, "behind": early}, nil, nil, {"behind": early}}
			from := &slowListing{scriptedSource: scriptedSource{replayableSource{sample: []byte(early)}, epochs}, fragments: []string{"ahead", "behind"}}
			r := &jobSequence{t: t, follow: &pb.Follow{}, stop: make(chan struct{})}
			time.AfterFunc(2*time.Second, func() { close(r.stop) })
			if got := r.next(perWindow, from); got != "" {
				t.Fatalf("the first run wrote %q, but no window has ended", got)
			}
			r.stop, from.pause = nil, 2*time.Minute
			if got := r.next(query, from); got != "a=2 b=1" || r.late > 0 {
				t.Errorf("%s: got %q and %d late records, want a=2 b=1 and none", query, got, r.late)
			}
		})
	}
}
