//go:build cgo

package stream_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// appendableSource is a source to which a test adds equal records.
type appendableSource struct {
	replayableSource
	records atomic.Int64
}

func (f *appendableSource) Run(ctx context.Context, _ sources.TextFormat, from sources.Positions, to *sources.Buffer) error {
	size := int64(len(f.sample))
	for at := from["f"]; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
		for ; at < f.records.Load()*size; at += size {
			if err := to.Put(ctx, sources.Chunk{Fragment: "f", DisplayName: "f", From: at, To: at + size, Text: slices.Clone(f.sample), ProducedAt: time.Now()}); err != nil {
				return err
			}
		}
	}
	return nil
}

// teamLookupFixture is a test stream that looks up each record's team in a table, and counts the records per team.
type teamLookupFixture struct {
	*testing.T
	path       string
	from       appendableSource
	to         flakyTable
	again      func() processor.Step
	step       processor.Step
	checkpoint []byte
	leases     int64
	jobs       int
}

func (s *teamLookupFixture) write(text string) {
	if err := os.WriteFile(s.path, []byte(text), 0o600); err != nil {
		s.Fatal(err)
	}
}

// plan starts a new job that replaces the previous job.
func (s *teamLookupFixture) plan() {
	job := &workpb.JobContext{JobId: fmt.Sprint("job", s.jobs), Spec: &pb.JobSpec{Tables: map[string]string{"teams": s.path}}}
	if s.jobs++; s.jobs > 1 {
		job.WriterId = "job0"
	}
	s.again = planStream(s, job, "SELECT team AS key, count(*) AS n FROM input JOIN teams ON key = k GROUP BY team", &pb.Follow{}, &s.from, stream.Deps{
		CheckpointInterval: 3 * time.Second,
		OpenSource:         func(context.Context) (sources.Source, error) { return &s.from, nil },
		OpenSink:           func() (sink.Sink, error) { return &flakyTableWriter{flakyTable: &s.to}, nil },
	})
	s.step, s.leases = s.again(), 0
}

// add adds records, and runs leases until one has lasted its full length. If crashes is true, that lease's
// checkpoint is lost.
func (s *teamLookupFixture) add(records int64, crashes bool) {
	s.from.records.Add(records)
	for whole := false; !whole; s.leases++ {
		began, out := time.Now(), &memoryOutput{}
		if err := s.step.Run(s.Context(), attempt(s.leases, 1), checkpointOf(s.checkpoint), out); err != nil {
			s.Fatal(err)
		}
		if whole = time.Since(began) >= 3*time.Second; whole && crashes {
			s.step.Close()
			s.step = s.again()
			return
		}
		s.checkpoint = out.Bytes()
	}
}

// want checks the last total that was written for each team.
func (s *teamLookupFixture) want(want string) {
	s.Helper()
	s.step.Close()
	totals := map[string]int{}
	for _, r := range s.to.rows {
		totals[r.Key] = r.N
	}
	if got := fmt.Sprint(totals); got != want {
		s.Errorf("got %s, want %s", got, want)
	}
}

func TestLookupTables_ChangeCountsNoRecordTwice(t *testing.T) {
	longtest.Skip(t)
	const red, blue, green = "k,team\na,red\n", "k,team\na,blue\n", "team,k,more\ngreen,a,1\n"
	for name, play := range map[string]func(s *teamLookupFixture){
		"a crash before the first regular checkpoint": func(s *teamLookupFixture) {
			s.add(100, true)
			s.write(blue)
			s.add(1, false)
			s.want("map[blue:1 red:100]")
		},
		"a change while it runs, and another after a crash": func(s *teamLookupFixture) {
			s.add(100, false)
			s.write(blue)
			s.add(10, true)
			s.write(green)
			s.add(1, false)
			s.want("map[blue:10 green:1 red:100]")
		},
		"a later job plans other columns": func(s *teamLookupFixture) {
			s.add(100, true)
			s.write(green)
			s.plan()
			s.add(1, false)
			s.want("map[green:1 red:100]")
		},
		"a job takes over from an older checkpoint": func(s *teamLookupFixture) {
			s.add(100, false)
			older := s.checkpoint
			s.write(blue)
			s.add(10, true)
			s.checkpoint = older
			s.plan()
			s.add(1, false)
			s.want("map[blue:11 red:100]")
		},
		"a table that is too large for checkpoints is read from its file": func(s *teamLookupFixture) {
			defer func(most int) { *stream.MaxTableSnapshotBytes = most }(*stream.MaxTableSnapshotBytes)
			*stream.MaxTableSnapshotBytes = 10
			s.add(100, true)
			s.add(10, false)
			if !bytes.Contains(s.checkpoint, []byte(`"Bytes":0`)) {
				s.Errorf("the checkpoint has a copy: %q", s.checkpoint)
			}
			s.write(blue)
			s.add(1, false)
			s.want("map[blue:1 red:110]")
		},
		"a table that is broken, and then gone": func(s *teamLookupFixture) {
			s.add(100, true)
			s.write("k,other\na,1\n")
			s.add(10, true)
			os.Remove(s.path)
			s.add(1, false)
			s.want("map[red:111]")
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := &teamLookupFixture{T: t, path: filepath.Join(t.TempDir(), "teams.csv"), to: flakyTable{random: rand.New(rand.NewPCG(1, 1))}}
				s.from.sample = []byte(record{0, "a"}.line())
				s.write(red)
				s.plan()
				play(s)
			})
		})
	}
}
