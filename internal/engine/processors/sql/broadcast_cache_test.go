//go:build cgo

package sql

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A worker reads a broadcast table only once, even though four slots run two batches each.
func TestBroadcastCache_ReadsTableOncePerWorker(t *testing.T) {
	for name, c := range map[string]struct {
		options       Options
		bytes, opened int64
	}{
		"small":          {Options{BroadcastCacheBytes: 1 << 20}, 1, 1},
		"in memory":      {Options{BroadcastCacheBytes: 1 << 20}, 1 << 30, 1},
		"partly on disk": {Options{BroadcastCacheBytes: 20_000, TempDir: t.TempDir()}, 1 << 30, 1},
		"without room":   {Options{BroadcastCacheBytes: 20_000, TempDir: t.TempDir(), MaxTempBytes: 1000}, 1 << 30, 1 + 8},
	} {
		e := NewEngine(c.options)
		step, rows := stageStep(e, "SELECT count(*), sum(n) FROM batch JOIN a USING (n)", "a"), &numberSequence{to: 9000}
		read := processor.UpstreamInput{TableName: "a", BroadcastID: "1", Parts: rows.parts()}
		read.Parts[0].EstimatedBytes = c.bytes
		var slots sync.WaitGroup
		for range 4 {
			slots.Go(func() {
				for range 2 {
					if got, err := runWithReads(t, step, newAttempt(t), (&numberSequence{to: 10000}).input(), read); fmt.Sprint(got) != "[9000|40495500]" {
						t.Errorf("%s: got %v, %v", name, got, err)
					}
				}
			})
		}
		slots.Wait()
		if n := rows.totalScans.Load(); n != c.opened {
			t.Errorf("%s: the table was read %d times, want %d", name, n, c.opened)
		}
		err := errors.Join(step.Close(), e.Close())
		if left := e.broadcastMemoryBudget.usedBytes.Load() + e.broadcastDiskBudget.usedBytes.Load(); left != 0 || err != nil {
			t.Errorf("%s: %d bytes stay in use: %v", name, left, err)
		}
	}
}

func TestBroadcastCache_DiscardsPartialAndStaleCopies(t *testing.T) {
	e := NewEngine(Options{BroadcastCacheBytes: 1 << 20})
	defer e.Close()
	step := stageStep(e, "SELECT count(*) FROM a", "a")
	defer step.Close()
	count := func(version string, rows *numberSequence) ([]string, error) {
		return runWithReads(t, step, newAttempt(t), (&numberSequence{to: 1}).input(), processor.UpstreamInput{TableName: "a", BroadcastID: version, Parts: rows.parts()})
	}
	away := errors.New("the store is away")
	if _, err := count("1", &numberSequence{to: 2000, err: away}); err != away {
		t.Errorf("got %v", err)
	}
	got, err := count("1", &numberSequence{to: 3000})
	wantRows(t, got, err, "3000")
	got, err = count("2", &numberSequence{to: 5})
	wantRows(t, got, err, "5")
}

// A worker reads a text table only once. The test proves this by deleting the file before a second instance needs
// the table.
func TestBroadcastCache_ReadsTextTableOnce(t *testing.T) {
	for _, plannedBytes := range []int64{12, 2 * maxLoadedTableBytes, 1 << 30} {
		path, cols := filepath.Join(t.TempDir(), "t.csv"), columns("n BIGINT", "s VARCHAR", "m BIGINT")
		if err := os.WriteFile(path, []byte("1,x,2\n2,y,4\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		file := &workpb.Fragment{Path: path, SizeBytes: info.Size(), Extent: plannedBytes, ModifiedUnixNanos: info.ModTime().UnixNano()}
		e := NewEngine(Options{TempDir: t.TempDir()})
		step := e.NewStep(&workpb.SqlStep{Query: "SELECT x.s, y.m, (SELECT count(*) FROM t) FROM t x JOIN t y ON x.m = y.n", Tables: []*workpb.Table{{
			Name: "t", Source: &pb.Source{Files: []string{path}}, Columns: cols,
			Files: &workpb.Plan{Format: pb.Format_FORMAT_CSV, Csv: plainCSV(), Columns: cols, Fragments: []*workpb.Fragment{file}},
		}}}, nil)
		for _, threads := range []int{1, 2} {
			a := newAttempt(t)
			a.Threads = threads
			got, err := runWithReads(t, step, a, linesInput(textPart("in", 0, "a\n")))
			wantRows(t, got, errors.Join(err, os.RemoveAll(path)), "x|4|2")
		}
		if err := errors.Join(step.Close(), e.Close()); err != nil {
			t.Error(err)
		}
	}
}
