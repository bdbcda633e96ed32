package delta

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

var historyCount = flag.Uint64("histories", 1, "the number of generated histories")

// sparkTables name the tables in testdata that Spark has written. Each is stored with the rows that Spark reads
// from it. The script delta-tables creates them.
var sparkTables = []string{"vectors", "renamed", "ids", "widened", "types", "sidecars"}

// pythonPeer calls the functions of testdata/peer.py, which uses deltalake and DuckDB.
type pythonPeer struct {
	requests  io.Writer
	responses *json.Decoder
}

func startPeer(t *testing.T) *pythonPeer {
	longtest.Skip(t)
	t.Parallel()
	cmd := exec.CommandContext(t.Context(), "python3", "testdata/peer.py")
	cmd.Stderr = os.Stderr
	p := &pythonPeer{must.Get(cmd.StdinPipe()), json.NewDecoder(must.Get(cmd.StdoutPipe()))}
	must.Do(cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() })
	return p
}

// call runs one of the peer's functions, and decodes its return value into result unless that is nil. The test fails
// if the function raises an exception, which is how the peer reports a failed check.
func (p *pythonPeer) call(t *testing.T, result any, function string, arguments ...any) {
	t.Helper()
	must.Do(json.NewEncoder(p.requests).Encode(append([]any{function}, arguments...)))
	answer := struct {
		Result any
		Error  string
	}{Result: result}
	if err := p.responses.Decode(&answer); err != nil || answer.Error != "" {
		t.Fatalf("%s: %v %s", function, err, answer.Error)
	}
}

// The last argument of the peer's function "compare" selects the readers that Millrace is compared with. DuckDB can
// take part only for a table's latest version, for which deltalake also reads the table again instead of using a cache.
const withDeltalake, withDeltalakeAndDuckDB = false, true

// newReadRequest returns a request that asks the peer for the rows of the given files.
func newReadRequest(t *testing.T, s *lake.Snapshot, files []*lake.DataFile) jsonObject {
	deleted := map[string][]uint64{}
	for _, file := range files {
		for _, d := range file.Deletes {
			deleted[file.Path] = must.Get(ReadDeletedRows(t.Context(), lake.NewStorage(nil), d)).ToArray()
		}
	}
	return jsonObject{"snapshot": s, "files": files, "deleted": deleted}
}

func newReadRequestAt(t *testing.T, dir string, at lake.SnapshotSelector) jsonObject {
	table := Open(lake.NewStorage(nil), dir)
	s := must.Get(table.Snapshot(t.Context(), at))
	return newReadRequest(t, s, must.Get(collectFiles(table.Files(t.Context(), s))))
}

func TestInterop_ReadsSameRowsAsSpark(t *testing.T) {
	p := startPeer(t)
	for _, name := range sparkTables {
		t.Run(name, func(t *testing.T) {
			dir := must.Get(filepath.Abs(filepath.Join("testdata", name)))
			p.call(t, nil, "compare_with_file", newReadRequestAt(t, dir, lake.SnapshotSelector{}), dir+".parquet")
		})
	}
}

// Millrace writes a new checkpoint on top of Spark's checkpoint. Other readers must still find the table's deleted
// rows and settings in the new checkpoint.
func TestInterop_OtherEnginesReadOurCheckpoints(t *testing.T) {
	p := startPeer(t)
	for _, name := range []string{"vectors", "sidecars"} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			must.Do(os.CopyFS(dir, os.DirFS(filepath.Join("testdata", name))))
			table, want := Open(lake.NewStorage(nil), dir), newReadRequestAt(t, dir, lake.SnapshotSelector{})
			must.Do(table.Commit(t.Context(), &lake.Change{WriterName: "job", BaseSnapshot: want["snapshot"].(*lake.Snapshot)}))
			s := must.Get(table.writeCheckpoint(t.Context(), table.latestState))
			removeLogBefore(dir, s.version)
			want["snapshot"].(*lake.Snapshot).Version = s.version
			p.call(t, nil, "compare", want, withDeltalakeAndDuckDB)
		})
	}
}

// removeLogBefore removes a log's files before a version, as log cleanup does.
func removeLogBefore(dir string, version int64) {
	for _, path := range must.Get(filepath.Glob(filepath.Join(dir, "_delta_log", "0*"))) {
		if filepath.Base(path) < fmt.Sprintf("%020d", version) {
			must.Do(os.Remove(path))
		}
	}
}

// deltalake and Millrace take turns writing to a table. Both must then read the same rows at every version.
func TestInterop_RandomHistoriesMatchDeltalake(t *testing.T) {
	const (
		steps         = 18
		millraceOneIn = 3 // Millrace writes in one of this many steps on average, and deltalake in the others
		maxSpan       = 3 // the most versions that one incremental read covers
		writer        = "job"
		noEpoch       = -1 // Millrace has not committed yet
	)
	// Half of Millrace's commits are appends.
	modes := []lake.ReplaceScope{lake.ReplacesNothing, lake.ReplacesNothing, lake.ReplacesPartitions, lake.ReplacesAll}
	p := startPeer(t)
	for seed := range *historyCount {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			dir, random := t.TempDir(), rand.New(rand.NewPCG(seed, 0))
			p.call(t, nil, "create", dir, seed)
			table, epoch := Open(lake.NewStorage(nil), dir), int64(noEpoch)
			latest := lake.SnapshotSelector{}

			// Write the history. After each of Millrace's commits, deltalake must find the expected rows.
			for range steps {
				if isDeltalakesTurn := random.IntN(millraceOneIn) > 0; isDeltalakesTurn {
					p.call(t, nil, "change", dir)
					continue
				}
				epoch++
				change := &lake.Change{WriterName: writer, Epoch: epoch, BaseSnapshot: must.Get(table.Snapshot(t.Context(), latest))}
				change.ReplaceScope = modes[random.IntN(len(modes))]
				p.call(t, &change.AddedFiles, "write_files", dir, change.ReplaceScope)
				must.Do(table.Commit(t.Context(), change))
				p.call(t, nil, "check_commit", dir)
			}

			// Read each version, both in full and incrementally from a slightly earlier version.
			last := must.Get(table.Snapshot(t.Context(), latest)).Version
			for version := range last + 1 {
				p.call(t, nil, "compare", newReadRequestAt(t, dir, lake.SnapshotSelector{Version: &version}), withDeltalake)
				span := 1 + random.Int64N(maxSpan)
				compareAppended(t, p, table, max(version-span, 0), version)
			}

			// Once the older log files are removed, all readers depend on Millrace's checkpoint. It must preserve
			// the rows, and the epoch of Millrace's last commit.
			s := must.Get(table.writeCheckpoint(t.Context(), must.Get(table.loadLatest(t.Context()))))
			removeLogBefore(dir, s.version)
			p.call(t, nil, "compare", newReadRequestAt(t, dir, latest), withDeltalakeAndDuckDB)
			p.call(t, nil, "check_txn", dir, writer, epoch)
		})
	}
}

// compareAppended reads the rows that were appended after one version, up to another. The peer checks that Millrace
// refuses the read if rows were updated or deleted in between, and that it returns exactly the new rows otherwise.
func compareAppended(t *testing.T, p *pythonPeer, table *Table, after, version int64) {
	s := must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{Version: &version}))
	files, err := appendedAfter(t.Context(), table, after, s)
	isRefused := err != nil
	// An overwrite may also replace the columns of rows that were appended before it.
	if isRefused && !strings.Contains(err.Error(), "partitioning changed in version") {
		if got := formatOutcome(nil, err); !strings.HasPrefix(got, "refused: ") || !strings.Contains(got, "updated or deleted") {
			t.Errorf("reading the rows appended after version %d up to version %d gave %q, want the rows, "+
				"or a refusal because rows were updated or deleted", after, version, got)
		}
	}
	p.call(t, nil, "compare_appended", newReadRequest(t, s, files), after, isRefused)
}
