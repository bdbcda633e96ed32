//go:build cgo

package stream_test

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// appendedStream plays the coordinator's part for a stream with appended input, in virtual time. Record number i arrives
// after i seconds, and has that event time. Each checkpoint that is accepted deletes the input that it covers.
type appendedStream struct {
	t       *testing.T
	began   time.Time
	lines   []string
	to      *flakyTable
	objects store.Store
	newStep func() processor.Step
	// keepsInput turns the deletion off, so that the input is like a file, which any driver can read from its start.
	keepsInput bool
	follow     *pb.Follow
	timeZone   string
	damagedAt  time.Duration // if set, the source fails once the stream has this age

	lock         sync.Mutex
	driver       *testDriver // the only driver whose lease is not void
	checkpoint   []byte
	leases       int64
	deletedBytes int64
	hasEnded     bool
	deadLetters  []*processor.BadRecord
	notes        []*pb.Note
}

func (s *appendedStream) deadLetterTexts() (texts []string) {
	for _, letter := range s.deadLetters {
		texts = append(texts, string(letter.Record))
	}
	return texts
}

// testDriver is a worker that runs the stream's driver.
type testDriver struct {
	*appendedStream
	step processor.Step
	// replacesDriver is true if the worker's next lease doesn't continue the previous lease.
	replacesDriver bool
	// The worker freezes for these times, before and after it fences the sink.
	sleepBeforeFence, sleepAfterFence time.Duration
	finishOutput                      func() error // may be nil
	areDeadLettersFull                bool
}

type driverKey struct{}

// sleepyWriter is a sink whose worker can freeze around its Fence.
type sleepyWriter struct{ *flakyTableWriter }

func (w sleepyWriter) Fence(ctx context.Context) ([]byte, error) {
	d := ctx.Value(driverKey{}).(*testDriver)
	time.Sleep(d.sleepBeforeFence)
	defer time.Sleep(d.sleepAfterFence)
	return w.flakyTableWriter.Fence(ctx)
}

const (
	// leaseLength lets no lease end at the moment when a record arrives.
	leaseLength = 4*time.Second + 10*time.Millisecond
	// appendedKeys has each record's key. The queries drop '-', so the first results come after 20 or 21 seconds.
	appendedKeys = "-------------------abababab--ababababababababababababababababab"
)

// exactQueries has a query for each way in which a driver resumes.
var exactQueries = map[string]string{
	"filter":   "SELECT ts AS t, key, 1 AS n FROM input WHERE key <> '-'",
	"windows":  "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input WHERE key <> '-' GROUP BY t, key",
	"state_by": "SELECT key FROM input WHERE key <> '-';state",
}

// newAppendedStream plans a query over one record for each letter of appendedKeys.
func newAppendedStream(t *testing.T, query string) *appendedStream {
	s := newUnplannedStream(t, nil)
	for i, key := range appendedKeys {
		s.lines = append(s.lines, record{i, string(key)}.line())
	}
	s.plan(&workpb.JobContext{Job: 1, JobId: "job"}, query)
	return s
}

func newUnplannedStream(t *testing.T, lines []string) *appendedStream {
	to := &flakyTable{random: rand.New(rand.NewPCG(1, 1))}
	return &appendedStream{t: t, began: time.Now(), lines: lines, to: to, objects: store.NewMemory(), follow: lateBy(0)}
}

func (s *appendedStream) plan(job *workpb.JobContext, query string) {
	s.newStep = planStream(s.t, job, query, s.follow, &replayableSource{sample: []byte(s.lines[0])}, stream.Deps{
		CheckpointInterval: leaseLength, Store: s.objects,
		OpenSource: func(context.Context) (sources.Source, error) { return sources.Appended{Read: s.read}, nil },
		OpenSink:   func() (sink.Sink, error) { return sleepyWriter{&flakyTableWriter{flakyTable: s.to}}, nil },
		ConfirmLease: func(ctx context.Context) error {
			d := ctx.Value(driverKey{}).(*testDriver)
			d.lock.Lock()
			defer d.lock.Unlock()
			if d.driver != d {
				return errReplaced
			}
			return nil
		},
	})
}

func (s *appendedStream) read(ctx context.Context, position int64, receive func(sources.InputMessage) error) error {
	for ctx.Err() == nil {
		s.lock.Lock()
		deleted := s.deletedBytes
		s.lock.Unlock()
		if position < deleted && !s.keepsInput {
			return fmt.Errorf("position %d is read, and the input before %d is deleted", position, deleted)
		}
		if s.damagedAt > 0 && time.Since(s.began) >= s.damagedAt {
			return errDamagedInput
		}

		arrived := min(int(time.Since(s.began)/time.Second), len(s.lines))
		text := strings.Join(s.lines[:arrived], "")[position:]
		position += int64(len(text))
		if err := receive(sources.InputMessage{Text: []byte(text)}); err != nil || arrived == len(s.lines) {
			return err
		}
		select {
		case <-time.After(250 * time.Millisecond):
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

var (
	errReplaced     = errors.New("the stream has another driver")
	errDamagedInput = errors.New("the input is damaged")
)

// sleepUntil waits until the stream is the given number of seconds old.
func (s *appendedStream) sleepUntil(second int) {
	time.Sleep(time.Until(s.began.Add(time.Duration(second) * time.Second)))
}

// newDriver starts a worker, and voids the leases of all others.
func (s *appendedStream) newDriver() *testDriver {
	s.lock.Lock()
	defer s.lock.Unlock()
	d := &testDriver{appendedStream: s, step: s.newStep()}
	s.t.Cleanup(func() { d.step.Close() })
	s.driver = d
	return d
}

// runLease runs a lease from the last accepted checkpoint. It returns a function that accepts the new checkpoint.
func (d *testDriver) runLease() (accept func(), _ error) {
	d.lock.Lock()
	a, in, out := attempt(d.leases, 1), checkpointOf(d.checkpoint), &memoryOutput{}
	d.lock.Unlock()
	var covered int64
	var isLast bool
	var deadLetters []*processor.BadRecord
	a.MaySkipBadRecords = true
	a.TimeZone = d.timeZone
	a.SkipBadRecord = func(bad *processor.BadRecord) error { deadLetters = append(deadLetters, bad); return nil }
	a.LogNote = func(n *pb.Note) {
		d.lock.Lock()
		defer d.lock.Unlock()
		d.notes = append(d.notes, n)
	}
	a.ReportCheckpointedInput = func(bytes int64) { covered = bytes }
	a.MarkLastBatch = func() { isLast = true }
	a.ReplacesDriver, d.replacesDriver = d.replacesDriver, false
	a.FinishOutput = d.finishOutput
	a.AreDeadLettersFull = d.areDeadLettersFull
	err := d.step.Run(context.WithValue(d.t.Context(), driverKey{}, d), a, in, out)
	return func() {
		d.lock.Lock()
		defer d.lock.Unlock()
		d.checkpoint, d.leases, d.deletedBytes, d.hasEnded = out.Bytes(), a.StartPosition+1, covered, isLast
		d.deadLetters = append(d.deadLetters, deadLetters...)
	}, err
}

// checkpointUntil runs leases, and accepts their checkpoints, until the stream ends or is the given number of seconds old.
func (d *testDriver) checkpointUntil(second int) error {
	for !d.hasEnded && time.Since(d.began) < time.Duration(second)*time.Second {
		accept, err := d.runLease()
		if err != nil {
			return err
		}
		accept()
	}
	return nil
}

// crashAfterLease runs a lease, and dies before its checkpoint is reported.
func (d *testDriver) crashAfterLease() {
	d.t.Helper()
	_, err := d.runLease()
	must.OK(d.t, errors.Join(err, d.step.Close()))
}

// finish lets a new driver run the stream to its end, and checks that each record has contributed to exactly one result.
func (s *appendedStream) finish() {
	s.t.Helper()
	must.OK(s.t, s.newDriver().checkpointUntil(1000))
	counts, states, seen := map[string]int{}, map[string]string{}, map[row]bool{}
	for _, got := range s.to.rows {
		if _, err := time.Parse(jsonTimeLayout, got.T); err != nil { // a result of randomStatefulFunc
			if got.T != states[got.Key] {
				s.t.Errorf("%+v follows the state %q", got, states[got.Key])
			}
			states[got.Key] = strconv.Itoa(got.N)
			got.N = 1
		}
		counts[got.Key] += got.N
		if got.N = 0; seen[got] {
			s.t.Errorf("%+v was written twice", got)
		}
		seen[got] = true
	}
	for _, key := range []string{"a", "b"} {
		if want := strings.Count(appendedKeys, key); counts[key] != want {
			s.t.Errorf("the results cover %d records of %s, want %d", counts[key], key, want)
		}
	}
}

// forEachQuery runs a test in virtual time, for each of exactQueries.
func forEachQuery(t *testing.T, name string, test func(t *testing.T, kind string, s *appendedStream)) {
	for kind, query := range exactQueries {
		t.Run(name+"/"+kind, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, kind, newAppendedStream(t, query)) })
		})
	}
}

func TestAppendedInput_SurvivesDriverCrashes(t *testing.T) {
	forEachQuery(t, "before the first checkpoint", func(t *testing.T, _ string, s *appendedStream) {
		s.sleepUntil(18)
		s.newDriver().crashAfterLease()
		s.newDriver().crashAfterLease()
		s.finish()
	})
	forEachQuery(t, "after a commit", func(t *testing.T, _ string, s *appendedStream) {
		for _, second := range []int{20, 30, 40} {
			d := s.newDriver()
			must.OK(t, d.checkpointUntil(second))
			d.crashAfterLease()
		}
		s.finish()
	})
}

// Each case has a dead letter before a commit that no accepted checkpoint covers.
func TestAppendedInput_DeadLettersSurviveCrashes(t *testing.T) {
	crashTwice := func(t *testing.T, s *appendedStream) {
		must.OK(t, s.newDriver().checkpointUntil(24))
		s.sleepUntil(32)
		s.newDriver().crashAfterLease()
		s.newDriver().crashAfterLease()
		s.finish()
	}
	wantOne := func(t *testing.T, s *appendedStream, text, reason string) {
		t.Helper()
		if got := s.deadLetterTexts(); len(got) != 1 || !strings.Contains(got[0], text) || !strings.Contains(s.deadLetters[0].Reason, reason) {
			t.Errorf("got the dead letters %q, want one with %q", got, text)
		}
	}
	forEachQuery(t, "bad", func(t *testing.T, _ string, s *appendedStream) {
		s.lines[27] = "not JSON\n"
		crashTwice(t, s)
		wantOne(t, s, "not JSON", "JSON")
	})
	forEachQuery(t, "rejected", func(t *testing.T, _ string, s *appendedStream) {
		s.lines[27] = record{27, rejectedKey}.line()
		crashTwice(t, s)
		wantOne(t, s, rejectedKey, "refused")
	})
	synctest.Test(t, func(t *testing.T) {
		s := newAppendedStream(t, exactQueries["windows"])
		s.lines[27] = record{3, "late"}.line()
		crashTwice(t, s)
		wantOne(t, s, "late", "too late")
	})
}

// The release accepted records that are now refused, and its offsets have no mark. Here the first driver reads a record
// that both accept, which the test then exchanges.
func TestAppendedInput_ReplaysWhatReleaseAccepted(t *testing.T) {
	const query = "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input WHERE key <> '-' AND pad <> '' GROUP BY t, key"
	synctest.Test(t, func(t *testing.T) {
		s := newAppendedStream(t, query)
		must.OK(t, s.newDriver().checkpointUntil(24))
		s.sleepUntil(32)
		s.newDriver().crashAfterLease()
		s.lines[30] = strings.Replace(s.lines[30], `"x"`, "123", 1)
		_, head, _ := strings.Cut(strings.TrimSuffix(string(s.to.offsets), "}"), `"Head":`)
		head = strings.Replace(head, `"Exact":true,`, "", 1)
		s.to.offsets = fmt.Appendf(nil, `{"Sum":%d,"Head":%s}`, crc32.ChecksumIEEE([]byte(head)), head)

		// The next driver commits marked offsets, but leaves no checkpoint. Only records after the upgrade are refused.
		s.lines[38] += strings.Replace(record{38, "a"}.line(), `"x"`, "456", 1)
		s.sleepUntil(42)
		s.newDriver().crashAfterLease()
		s.finish()
		if got := s.deadLetterTexts(); len(got) != 1 || !strings.Contains(got[0], "456") {
			t.Errorf("got the dead letters %q", got)
		}
	})
}

func TestAppendedInput_WaitsWhileDeadLettersAreFull(t *testing.T) {
	forEachQuery(t, "full", func(t *testing.T, _ string, s *appendedStream) {
		d := s.newDriver()
		must.OK(t, d.checkpointUntil(24))
		covered := s.deletedBytes
		d.areDeadLettersFull = true
		must.OK(t, d.checkpointUntil(100))
		if s.deletedBytes != covered || s.hasEnded {
			t.Errorf("the stream has gone from position %d to %d", covered, s.deletedBytes)
		}
		d.areDeadLettersFull = false
		must.OK(t, d.checkpointUntil(1000))
		s.finish()
	})
}

// Records are committed while a checkpoint is being written. The checkpoint doesn't cover them, so they must stay.
func TestAppendedInput_SurvivesCrashAroundAsyncCheckpoint(t *testing.T) {
	stream.AlwaysLarge(t)
	for _, isAccepted := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s := newAppendedStream(t, exactQueries["windows"])
			s.lines[27] = record{3, "late"}.line() + record{27, rejectedKey}.line()
			s.lines[28] = record{3, "late"}.line()
			d := s.newDriver()
			must.OK(t, d.checkpointUntil(24))
			before := len(s.to.rows)
			d.finishOutput = func() error { time.Sleep(8 * time.Second); return nil }
			accept, err := d.runLease()
			must.OK(t, err, d.step.Close())
			if len(s.to.rows) == before {
				t.Error("no window was written during the checkpoint")
			}
			if isAccepted {
				accept()
			}
			s.finish()
			if len(s.deadLetters) != 3 {
				t.Errorf("got the dead letters %q, want two late and one rejected", s.deadLetterTexts())
			}
		})
	}
}

// A record stays in the input while it is unfinished, even if the results of later records are written.
func TestAppendedInput_UnorderedResultsSurviveCrashes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newAppendedStream(t, exactQueries["filter"])
		plain := s.newStep
		stream.SetUnordered(plain())
		slow := func() (time.Duration, bool) { return 6 * time.Second, false }
		s.newStep = func() processor.Step { return stream.WithSimulatedExecutors(plain(), &slowCopy{}, slow) }
		d := s.newDriver()
		must.OK(t, d.checkpointUntil(18), d.step.Close())
		for _, second := range []int{28, 42} {
			s.sleepUntil(second) // a backlog makes the slow executor get a record
			d := s.newDriver()
			must.OK(t, d.checkpointUntil(second+1), d.step.Close())
			s.sleepUntil(second + 8)
			s.newDriver().crashAfterLease()
		}
		s.finish()
		if slices.IsSortedFunc(s.to.rows, func(a, b row) int { return strings.Compare(a.T, b.T) }) {
			t.Error("no result has overtaken another")
		}
	})
}

// changelogSize returns the number of objects with the changes of a function's states.
func (s *appendedStream) changelogSize() (n int) {
	for range s.objects.List(s.t.Context(), "jobs/1/state/", "") {
		n++
	}
	return n
}

func TestKeyedState_ChangelogWithoutBookmarkIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newAppendedStream(t, exactQueries["state_by"])
		d := s.newDriver()
		must.OK(t, d.checkpointUntil(16))
		if n := s.changelogSize(); n != 0 {
			t.Errorf("%d objects were written without a change", n)
		}
		must.OK(t, d.checkpointUntil(1000))
		if n := s.changelogSize(); n == 0 || n > 12 { // each lease commits four times
			t.Errorf("%d objects are left of %d commits, want those of up to three leases", n, len(s.to.rows))
		}
	})
}

// The old job commits after the new job's first checkpoint, so the new job needs objects from the old job's folder.
func TestKeyedState_ReplacementWithoutBookmarkContinuesStates(t *testing.T) {
	for _, isRemoved := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s := newAppendedStream(t, exactQueries["state_by"])
			s.keepsInput = true
			old := s.newDriver()
			must.OK(t, old.checkpointUntil(24))

			s.plan(&workpb.JobContext{Job: 2, JobId: "next", WriterId: "job"}, exactQueries["state_by"])
			oldLeases := s.leases
			s.leases = 0
			prepared, err := s.newDriver().runLease()
			must.OK(t, err)
			s.leases = oldLeases
			old.crashAfterLease()
			prepared()

			if !isRemoved {
				s.finish()
				return
			}
			must.OK(t, store.DeleteAll(t.Context(), s.objects, "jobs/1/"))
			if err := s.newDriver().checkpointUntil(1000); err == nil || !strings.Contains(err.Error(), "jobs/1/state/changes-") {
				t.Errorf("got %v, want an error that names the missing object", err)
			}
		})
	}
}
