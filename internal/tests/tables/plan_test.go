//go:build linux && cgo

package tables

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// This file tests how the planner reads Delta and Iceberg tables: which version it selects, which files it skips, and
// that a job keeps its version when the table changes. testdata/snapshots.py creates the tables once for all subtests.

// snapshotFixture is a user with the tables of testdata/snapshots.py.
type snapshotFixture struct {
	*testUser
	catalogAddress      string     // the address of the Iceberg catalog
	IcebergSnapshotIDs  []string   `json:"Snapshots"`
	MatchingIDsByFilter [][]string `json:"Answers"` // the IDs that pass each of the filters
}

// fileSkippingCases are conditions on the table "facts", which has four files. Each entry says how many files the
// condition skips in Delta and in Iceberg.
var fileSkippingCases = []struct {
	condition      string
	delta, iceberg int
}{
	{"day >= '2026-01-01'", 3, 3},
	{"year(day) = 2025", 3, 2},
	{"day IS NULL", 3, 3},
	{"id IN (9, 20) AND name IS NOT NULL", 2, 2},
	{"id = 19 OR price > 1.5", 0, 0},
	{"name > repeat('x', 70)", 3, 3},
	{"name IS NULL", 3, 3},
	{"price <= -0.25", 2, 2},
	{"ratio > 100", 0, 0},
	{"ratio <= 1.1::FLOAT", 2, 2},
	{"seen = '2026-01-03 08:30:00.999999'", 3, 3},
	{"id > 39", 4, 4},
}

func TestTableRead_PlansVersionsAndFileSkipping(t *testing.T) {
	s := &snapshotFixture{testUser: newTestUser(t)}
	server, err := testservers.StartIceberg(s.path("warehouse"))
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skip(err)
	}
	must.OK(s, err)
	t.Cleanup(func() { must.OK(s, server.Close()) })

	script, err := filepath.Abs("testdata/snapshots.py")
	must.OK(s, err)
	args := []string{script, server.Address}
	for _, f := range fileSkippingCases {
		args = append(args, f.condition)
	}
	s.catalogAddress = server.Address
	must.OK(s, json.Unmarshal([]byte(s.mustRun(s.programCommand("python3", args...)).stdout), s))

	for name, test := range map[string]func(snapshotFixture){
		"names": snapshotFixture.testTableReferences, "refusals": snapshotFixture.testInvalidReferences,
		"filters": snapshotFixture.testFileSkipping, "requests": snapshotFixture.testSkippedFilesNotRequested,
		"incremental": snapshotFixture.testIncrementalReads, "retried": snapshotFixture.testRetryKeepsSnapshot,
		"altered": snapshotFixture.testRetryAfterSchemaChange, "restarted": snapshotFixture.testRestartKeepsSnapshot,
		"cluster": snapshotFixture.testClusterAccessRules,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			own := *s
			own.testUser = s.forSubtest(t)
			test(own)
		})
	}
}

func (s snapshotFixture) icebergURL(table string) string {
	return "iceberg://" + s.catalogAddress + "/shop/" + table
}

// expectColumnValues runs a command whose result is one column of CSV. It checks that the column's sorted values equal
// want.
func (s snapshotFixture) expectColumnValues(want string, args ...string) {
	s.Helper()
	got := strings.Fields(s.runMillrace(args...))[1:]
	if slices.Sort(got); strings.Join(got, " ") != want {
		s.Errorf("%q gives %q, want %s", args, got, want)
	}
}

// testTableReferences checks each syntax for naming a table and one of its versions.
func (s snapshotFixture) testTableReferences() {
	const metadata = "warehouse/shop/orders/metadata/v1.metadata.json"
	for from, want := range map[string]string{
		"'orders'":           "2 3 4",
		"'orders?version=1'": "1 2 3",
		"delta_scan('orders', version = 0) JOIN 'orders/' o USING (id)":                               "2",
		"'orders' AT (VERSION => 0) ANTI JOIN t AT (VERSION => 4) USING (id)":                         "1",
		"'orders' o(id) AT (TIMESTAMP => TIMESTAMP '2999-01-01 07:00')":                               "2 3 4",
		"'" + s.icebergURL("orders") + "'":                                                            "2 3 4",
		"'" + s.icebergURL("orders") + "' AT (VERSION => " + s.IcebergSnapshotIDs[0] + ")":            "1 2",
		"iceberg_scan('" + metadata + "', snapshot_from_id = " + s.IcebergSnapshotIDs[1] + ")":        "1 2 3",
		"'empty' e FULL JOIN '" + s.icebergURL("empty") + "' USING (id) FULL JOIN 'other' USING (id)": "7",
	} {
		s.expectColumnValues(want, "run", "--table", "t=orders", "SELECT id FROM "+from)
	}

	s.writeFile("ids.txt", "id\n3\n9\n")
	s.expectColumnValues("3", "run", "--format", "csv", "SELECT id FROM 'orders' JOIN 'ids.txt' USING (id)")
	s.expectColumnValues("2 3 4", "run", "FROM input", metadata)
	s.expectColumnValues("0", "run", "SELECT count(*) FROM input", s.icebergURL("empty"))

	var described struct {
		Format, Version string
		Records         int
	}
	must.OK(s, json.Unmarshal([]byte(s.runMillrace("describe", "--json", "orders?versionAsOf=2")), &described))
	if got := fmt.Sprint(described); got != "{delta 2 4}" {
		s.Errorf("describe says %s", got)
	}
}

// testInvalidReferences checks that each wrong way to name a table fails with a helpful message.
func (s snapshotFixture) testInvalidReferences() {
	for text, args := range map[string][]string{
		"name its folder alone":       {"FROM 'facts/day=2025-01-01'"},
		"is a Delta table":            {"FROM input", "orders", "other"},
		"version-hint.text":           {"FROM 'warehouse/shop/orders'"},
		"only one Delta or Iceberg":   {"FROM delta_scan(['orders', 'other'])"},
		"is no Delta or Iceberg":      {"FROM 'warehouse' AT (VERSION => 1)"},
		"AT needs a table's path":     {"FROM input AT (VERSION => 1)", "orders"},
		"AT (VERSION => 3)":           {"FROM 'orders' VERSION AS OF 1"},
		"choose only one of":          {"FROM 'orders?version=1' AT (VERSION => 2)"},
		"write it as in":              {"FROM input", "orders?timestamp=yesterday"},
		"can't use their paths":       {"--command", "wc -c {}", "orders"},
		"a stream can't follow":       {"--follow", "FROM input", "orders"},
		"as in 'orders?version=4'":    {"--follow", "FROM input, 'orders'", "-"},
		"a job can't hold credential": {"FROM input", s.icebergURL("orders?token=secret")},
	} {
		s.expectFailure(text, append([]string{"run"}, args...)...)
	}
}

// testFileSkipping runs a query with each filter. It compares the result with DuckDB's result over the same rows, and
// checks how many files were skipped.
func (s snapshotFixture) testFileSkipping() {
	for i, f := range fileSkippingCases {
		for table, skipped := range map[string]int{"facts": f.delta, s.icebergURL("facts"): f.iceberg} {
			args := []string{"run", "--time-zone", "Asia/Tokyo", "SELECT id FROM input WHERE " + f.condition + " ORDER BY id", table}
			e := s.mustRun(s.millraceCommand(args...))
			if got := strings.Fields(e.stdout)[1:]; !slices.Equal(got, s.MatchingIDsByFilter[i]) {
				s.Errorf("%q gives %q, and DuckDB %q", args, got, s.MatchingIDsByFilter[i])
			}
			if want := fmt.Sprintf(": %d records", 2*(4-skipped)); !strings.Contains(e.stderr, want) {
				s.Errorf("%q should read%s:\n%s", args, want, e.stderr)
			}
		}
	}

	// These jobs read the table twice, and each read needs different files.
	s.expectColumnValues("0 39", "run", "SELECT id FROM 'facts' WHERE id = 0 UNION ALL SELECT id FROM 'facts' WHERE id = 39")
	s.expectColumnValues("0 39", "run", "--sql", "SELECT id FROM 'facts' WHERE id = 0", "--sql",
		"FROM input UNION ALL SELECT id FROM 'facts' WHERE id = 39")
}

// testSkippedFilesNotRequested checks that a skipped file costs no request, even in a joined table.
func (s snapshotFixture) testSkippedFilesNotRequested() {
	b := s.uploadToNewBucket("facts/*/*")
	s.writeFile("one.csv", "one\n1\n")
	for _, args := range [][]string{
		{"SELECT id FROM input WHERE id BETWEEN 10 AND 29 AND year(day) = 2025", b.URL("facts")},
		{"SELECT id FROM input, '" + b.URL("facts") + "' f WHERE id BETWEEN 10 AND 29 AND year(f.day) = 2025", "one.csv"},
	} {
		b.ResetRequests()
		s.expectColumnValues("10 19", append([]string{"run"}, args...)...)
		for _, r := range b.Requests() {
			if strings.Contains(r.Key, "day=") && !strings.Contains(r.Key, "day=2025") || r.Key == "facts/" {
				s.Errorf("%q has asked for %v", args, r)
			}
		}
	}
}

// testIncrementalReads runs incremental jobs over each table's history. Each run selects a later version of the table
// with ?version=.
func (s snapshotFixture) testIncrementalReads() {
	for output, versions := range map[string][]string{"of_delta": {"0", "2", "3", "4"},
		"of_iceberg": {s.IcebergSnapshotIDs[0], s.IcebergSnapshotIDs[2], s.IcebergSnapshotIDs[2], s.IcebergSnapshotIDs[3]}} {
		table := map[string]string{"of_delta": "orders", "of_iceberg": s.icebergURL("orders")}[output]
		run := func(input string, more ...string) []string {
			return append([]string{
				"run", "--incremental", "--json", "FROM input", input, "-o", output + "/", "--output-format", "csv",
			}, more...)
		}
		for _, version := range versions[:3] {
			s.runMillrace(run(table + "?version=" + version)...)
		}
		s.expectFailureNote(note.RowsChanged, run(table)...)
		s.expectFailureNote(note.NotOnlyAppended, run(table+"?version="+versions[0])...)
		s.expectFailureNote(note.OtherTable, run("other")...)
		s.expectColumnValues("1 2 3 4", "run", "FROM input", output)
		s.runMillrace(run(table, "--overwrite")...)
		s.runMillrace(run("other", "--if-changed", "keep")...)
		s.expectColumnValues("2 3 4 7", "run", "FROM input", output)
	}

	const totals = "SELECT sum(id) FROM 'growing' WHERE id NOT IN (FROM 'other?version=0')"
	s.copyOrdersAtVersion("growing", 0)
	s.runMillrace("run", "--incremental", totals, "-o", "totals/")
	s.copyOrdersAtVersion("growing", 3)
	s.runMillrace("run", "--incremental", totals, "-o", "totals/")
	s.expectColumnValues("10", "run", "FROM 'totals'")

	// Simulate a table that is restored from a backup and then written again. It reaches the version number in the
	// bookmark, but through different commits.
	s.copyOrdersAtVersion("restored", 1)
	job := []string{"run", "--incremental", "--json", "FROM input", "restored", "-o", "of_restored/"}
	s.runMillrace(job...)
	must.OK(s, os.Remove(s.path("restored/_delta_log/00000000000000000001.json")))
	s.runMillrace("run", "SELECT 5::BIGINT AS id", "-o", "restored", "--append")
	s.expectFailureNote(note.NotOnlyAppended, job...)
}

// copyOrdersAtVersion copies the Delta table "orders" into a folder, as it was at the given version.
func (s snapshotFixture) copyOrdersAtVersion(folder string, version int) {
	const script = "mkdir -p $0/_delta_log && cp -n orders/*.parquet $0 && cp -n orders/_delta_log/*[0-$1].json $0/_delta_log"
	s.mustRun(s.programCommand("sh", "-c", script, folder, fmt.Sprint(version)))
}

// expectFailureNote runs a command with --json, and checks that it fails with a note of the given kind.
func (s snapshotFixture) expectFailureNote(kind *note.Kind, args ...string) {
	s.Helper()
	if e := s.runToExit(s.millraceCommand(args...)); e.exitStatus == 0 || !strings.Contains(e.stdout+e.stderr, kind.Name) {
		s.Errorf("%q ended with %d, but should fail with %s:\n%s%s", args, e.exitStatus, kind.Name, e.stdout, e.stderr)
	}
}

// testRetryKeepsSnapshot changes a table between a job and its retry.
func (s snapshotFixture) testRetryKeepsSnapshot() {
	for _, flags := range [][]string{{"-o", "retried/"}, {"-o", "continued/", "--incremental"}} {
		table := "before_" + strings.TrimSuffix(flags[1], "/")
		s.copyOrdersAtVersion(table, 0)
		s.writeFile("needs.py", "import os\ndef token(row):\n    assert row['id'] != 2 or os.environ['TOKEN']\n    return row\n")
		s.expectWarning("millrace retry", append([]string{
			"run", "--store", table + ".store", "--retries", "0", "--max-bad", "1", "--python", "needs.py:token", table,
		}, flags...)...)
		s.copyOrdersAtVersion(table, 4)
		s.runMillrace("retry", "--store", table+".store", "--env", "TOKEN=1")
		s.expectColumnValues("1 2", "run", "SELECT id FROM input", flags[1])
	}
}

// testRetryAfterSchemaChange retries a job over an Iceberg table whose columns were changed after its latest snapshot.
func (s snapshotFixture) testRetryAfterSchemaChange() {
	alter := func(statements string) {
		s.runPython(`import sys, pyarrow as pa
from pyiceberg.catalog.rest import RestCatalog
t = RestCatalog("test", uri="http://" + sys.argv[1]).create_table_if_not_exists("shop.altered", pa.schema({"a": pa.int64()}))
`+statements, s.catalogAddress)
	}

	alter(`t.append(pa.table({"a": [1, 2, 3]})); t.update_schema().rename_column("a", "b").commit()`)
	s.writeFile("altered.py", "import os\ndef f(row):\n    assert sum(row.values()) <= int(os.getenv('MOST', 1))\n    return {'b': row.get('b', 0)}\n")
	s.expectWarning("millrace retry", "run", "--store", "altered.store", "--retries", "0", "--max-bad", "2", "--python",
		"altered.py:f", s.icebergURL("altered"), "-o", "altered/")
	alter(`t.append(pa.table({"b": [4]}))`)
	s.expectWarning("millrace retry", "retry", "--store", "altered.store", "--env", "MOST=2")
	s.expectColumnValues("1 2", "run", "FROM input", "altered")
	alter(`t.update_schema().rename_column("b", "c").commit()`)
	s.expectFailure("have changed since the job began", "retry", "--store", "altered.store", "--env", "MOST=3")
}

// testRestartKeepsSnapshot tests a job that restarts because a guessed type is too narrow. The table changes after the
// job is first planned, and before the restart.
func (s snapshotFixture) testRestartKeepsSnapshot() {
	b := s.uploadToNewBucket("orders/*.parquet", "orders/_delta_log/*0.json")
	change := sync.OnceFunc(func() {
		b.PutFile("orders/_delta_log/00000000000000000001.json", s.path("orders/_delta_log/00000000000000000001.json"))
	})
	b.SetFaultHook(func(r storetest.Request) (none storetest.Fault) {
		if strings.HasSuffix(r.Key, ".parquet") {
			change()
		}
		return none
	})

	s.writeFile("late.csv", "n\n"+strings.Repeat("1\n", 1<<21)+"1.5\n")
	s.expectColumnValues("4.5", "run", "SELECT max(n) + (SELECT sum(id) FROM '"+b.URL("orders")+"') AS n FROM input", "late.csv")
	s.expectColumnValues("1 2 3", "run", "FROM input", b.URL("orders"))
}

// uploadToNewBucket copies files to a new bucket.
func (s snapshotFixture) uploadToNewBucket(patterns ...string) *storetest.Bucket {
	b := storetest.NewBucket(s.T, "s3")
	s.extraEnv = append(s.extraEnv, b.Env()...)
	for _, pattern := range patterns {
		files, err := filepath.Glob(s.path(pattern))
		must.OK(s, err)
		for _, path := range files {
			b.PutFile(strings.TrimPrefix(path, s.dir+"/"), path)
		}
	}
	return b
}

// testClusterAccessRules runs jobs on workers that verify their plans.
func (s snapshotFixture) testClusterAccessRules() {
	printed := s.startServer("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", s.TempDir()).StartupValues
	s.extraEnv = append(s.extraEnv, "MILLRACE_SERVER="+printed["listen"])
	submit := func(table string) []string {
		return []string{"submit", "--wait", "--retries", "0", "SELECT id FROM input", table}
	}

	worker := []string{
		"worker", "--join", printed["gossip"], "--data-root", s.path("orders"), "--data-root", s.path("warehouse/shop/orders"),
	}
	s.startServer(worker...)
	s.expectColumnValues("1 2 3", submit("orders?version=1")...)
	s.expectFailure("--data-root", submit("other?version=0")...)
	s.expectFailure("--allow-connect", submit(s.icebergURL("orders"))...)
	// Wait until the new worker has joined. Before that, the first worker would fail the job.
	must.OK(s, s.startServer(append(worker, "--name", "allowed", "--allow-connect", s.catalogAddress)...).AwaitAttached())
	s.expectColumnValues("2 3 4", submit(s.icebergURL("orders"))...)
	s.expectFailure("--data-root", submit(s.icebergURL("facts"))...)
}
