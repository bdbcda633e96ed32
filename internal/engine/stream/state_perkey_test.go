//go:build cgo

package stream_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// stageOf returns a stage for a query. The text "state" stands for randomStatefulFunc, and "state 1m" gives it a
// state_ttl.
func stageOf(text string) *pb.Stage {
	ttl, hasState := strings.CutPrefix(text, "state")
	if !hasState {
		return &pb.Stage{Processor: &pb.Stage_Sql{Sql: text}}
	}
	options := &pb.PythonOptions{Module: "...", StateBy: []string{"key"}}
	if d, err := time.ParseDuration(strings.TrimSpace(ttl)); err == nil {
		options.StateTtl = durationpb.New(d)
	}
	return &pb.Stage{Processor: &pb.Stage_Python{Python: "f.py:link"}, PythonOptions: options}
}

// randomStatefulFunc stands for a random function with state. For each record, it returns its key's state as T, and
// draws a new state N. For an expired key, N is 0.
func randomStatefulFunc(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	results := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{
		{Name: "t", Type: arrow.BinaryTypes.String}, {Name: "key", Type: arrow.BinaryTypes.String}, {Name: "n", Type: arrow.PrimitiveTypes.Int64},
	}, nil))
	call := func(key string, n int64, state []byte) {
		results.Field(0).(*array.StringBuilder).Append(string(a.KeyStates.Get(key)))
		results.Field(1).(*array.StringBuilder).Append(key)
		results.Field(2).(*array.Int64Builder).Append(n)
		a.KeyStates.Set(key, state)
	}
	for batch := range in.Parts[0].Records(ctx) {
		keys := batch.Column(batch.Schema().FieldIndices("key")[0])
		for i := range keys.Len() {
			n := 1 + rand.Int64N(1<<40)
			call(strings.Clone(keys.ValueStr(i)), n, strconv.AppendInt(nil, n, 10))
		}
	}
	for _, key := range a.KeyStates.ExpiredKeys() {
		call(key, 0, nil)
	}
	return out.WriteRecords(results.NewRecordBatch())
}

// Each result begins with the state that the previous result of its key has left, and each record has one result. That
// holds although keys span fragments, commits fail, checkpoints are lost, and jobs stop anywhere.
func TestKeyedState_MatchesCommittedResults(t *testing.T) {
	for seed := range uint64(4) {
		r := rand.New(rand.NewPCG(seed, 12))
		objects := store.NewMemory()
		from := randomLog(r, 0)
		to := &flakyTable{random: r, fails: 0.3}
		withStore := func(d *stream.Deps) { d.Store = objects }
		for n, ended := 0, false; !ended; n++ {
			query := []string{"state 1000h", "SELECT key FROM input;state 2000h"}[r.IntN(2)]
			job := &workpb.JobContext{JobId: fmt.Sprint(n), Spec: &pb.JobSpec{Bookmark: "b"}}
			p := newLeaseRunner(t, job, query, &pb.Follow{Latency: durationpb.New(time.Millisecond)}, from, from, to, withStore)
			for leases := 1 + r.IntN(6+n); leases > 0 && !p.ended; leases-- {
				p.runLease()
			}
			p.closeStep()
			ended = p.ended
		}
		left := map[string]int{}
		for of, n := range from.counts() {
			left[of.Key] += n
		}
		states := map[string]string{}
		for _, got := range to.rows {
			if got.T != states[got.Key] || (got.N == 0) != (left[got.Key] == 0) {
				t.Fatalf("seed %d: %+v follows the state %q, and %d records are left", seed, got, states[got.Key], left[got.Key])
			}
			states[got.Key] = strconv.Itoa(got.N)
			left[got.Key]--
		}
		for key, n := range left {
			if n != -1 {
				t.Errorf("seed %d: %d results of %s are missing", seed, n+1, key)
			}
		}
		for o := range objects.List(t.Context(), "", "") {
			if strings.Contains(o.Name, "changes") {
				t.Errorf("seed %d: %s is left over", seed, o.Name)
			}
		}
	}
}

// keyActivitySource is a source in virtual time. Each second of its script is a letter for a record with that key, '.'
// for no record, '!' for a source that doesn't respond, or '<' for a backlog that is still being read.
type keyActivitySource struct {
	replayableSource
	script string
	stop   chan struct{}
}

func (d *keyActivitySource) Run(ctx context.Context, _ sources.TextFormat, from sources.Positions, to *sources.Buffer) error {
	at := from["f"]
	to.RecordSourceContact(time.Now())
	to.MarkHasInput("f")
	to.MarkFragmentsAnnounced()
	for _, second := range d.script {
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return ctx.Err()
		}
		switch second {
		case '!':
			continue
		case '<':
			to.MarkHasInput("f")
		case '.':
			to.MarkIdle("f")
		default:
			text := []byte(record{key: string(second)}.line())
			p := sources.Chunk{Fragment: "f", From: at, To: at + int64(len(text)), Text: text, ProducedAt: time.Now()}
			at = p.To
			if err := to.Put(ctx, p); err != nil {
				return err
			}
			to.MarkIdle("f")
		}
		to.RecordSourceContact(time.Now())
	}
	close(d.stop)
	<-ctx.Done()
	return ctx.Err()
}

// A key expires after ten seconds without a record, but only time in which the stream is up to date counts.
func TestKeyedState_OnlyIdleKeysExpire(t *testing.T) {
	for _, c := range []struct {
		name string
		runs string // the scripts of jobs that are an hour apart
		want string // a capital letter is an expiry
	}{
		{"silence", "ab....b.......b....b.", "abbAbb"}, // no record is close to the expiry, where either order is valid
		{"a key that comes back", "a............a.", "aAa"},
		{"a restart", "ab.. ..b.a.", "abba"},
		{"silence around a restart", "a....... .......", "aA"},
		{"an outage", "ab!!!!!!!!!!!!!!!!!!!!..ab.", "abab"},
		{"a backlog", "ab<<<<<<<<<<<<<<<<<<<<ba.", "abba"},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				objects := store.NewMemory()
				to := &flakyTable{random: rand.New(rand.NewPCG(1, 1))}
				for n, script := range strings.Fields(c.runs) {
					from := &keyActivitySource{replayableSource{sample: []byte(record{key: "a"}.line())}, script, make(chan struct{})}
					job := &workpb.JobContext{JobId: fmt.Sprint(n), Spec: &pb.JobSpec{Bookmark: "b"}}
					p := newLeaseRunner(t, job, "state 10s", &pb.Follow{}, from, &from.replayableSource, to, func(d *stream.Deps) {
						d.Store = objects
						d.StopRequested = from.stop
						d.CheckpointInterval = time.Minute
					})
					for !p.ended {
						p.runLease()
					}
					p.closeStep()
					time.Sleep(time.Hour)
				}
				got := ""
				for _, row := range to.rows {
					if row.N == 0 {
						row.Key = strings.ToUpper(row.Key)
					}
					got += row.Key
				}
				if got != c.want {
					t.Errorf("got %s, want %s", got, c.want)
				}
			})
		})
	}
}
