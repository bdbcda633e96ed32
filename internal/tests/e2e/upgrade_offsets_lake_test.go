//go:build unix

package e2e

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestRecord_Delta(t *testing.T) {
	w := newRecordingEnv(t, "delta")
	w.appendToLog("n")
	w.streamIntoTable("delta", "streamed", 1)
	w.streamIntoTable("delta", "streamed", 2)
	for n := 1; n <= 2; n++ {
		w.addNumberFile(n)
		w.wantSuccess(w.run(incrementalTableArgs("delta", "in", "appended")...), "")
		w.wantSuccess(w.run(incrementalTableArgs("delta", "appended", "copied")...), "")
	}
}

// The tables' logs contain the epochs of a stream and of two incremental jobs. The second job reads the first job's
// table, so its bookmark contains a version of that table.
func TestUpgrade_ResumesDeltaJobs(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "delta", func(w *testEnv) {
		w.streamIntoTable("delta", "streamed", 3)
		w.addNumberFile(3)
		w.wantSuccess(w.run(incrementalTableArgs("delta", "in", "appended")...), "")
		w.wantSuccess(w.run(incrementalTableArgs("delta", "appended", "copied")...), "")

		for _, table := range []string{"streamed", "appended", "copied"} {
			w.wantNumbers(table, w.readTableNumbers(table), numberRange(1, 3))
		}

		// Adding an epoch's file again repeats no rows, until another program compacts the table.
		additions := 0
		for _, name := range w.listFolder("streamed/_delta_log") {
			additions += strings.Count(w.read("streamed/_delta_log/"+name), `"add":`)
		}
		if additions != 3 {
			w.Errorf("the stream's log adds %d files, want 3", additions)
		}
	})
}

func TestRecord_Iceberg(t *testing.T) {
	w := newRecordingEnv(t, "iceberg")
	c := startFixtureCatalog(w, map[string]icebergMetadata{})
	w.appendToLog("n")
	w.streamIntoTable("iceberg", c.url("streamed"), 1)
	w.appendToLog("2")
	w.runUntilServerKills(c.killAfterCommit, w.tableStreamArgs("iceberg", c.url("streamed"))...)
	w.wantNumbers("streamed", w.readTableNumbers(c.url("streamed")), []int{1, 2})

	w.addNumberFile(1)
	c.runIncrementalJobs()
	w.addNumberFile(2)
	w.runUntilServerKills(c.killAfterCommit, incrementalTableArgs("iceberg", "in", c.url("accepted"))...)
	w.runUntilServerKills(c.killInsteadOfCommit, incrementalTableArgs("iceberg", "in", c.url("dropped"))...)
	w.wantNumbers("accepted", w.readTableNumbers(c.url("accepted")), []int{1, 2})
	w.wantNumbers("dropped", w.readTableNumbers(c.url("dropped")), []int{1})

	c.Lock()
	defer c.Unlock()
	w.write("catalog.json", string(must.Get(json.MarshalIndent(c.tables, "", " "))))
}

// As with Delta, the tables contain the epochs of a stream and of incremental jobs. Here, the stream was killed between
// a commit and its checkpoint. Two jobs were also killed during their commits, of which the catalog has accepted one
// and dropped the other. Their next runs must tell from the claims in the staging folders which files the tables need.
func TestUpgrade_ResumesIcebergJobs(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "iceberg", func(w *testEnv) {
		c := startFixtureCatalog(w, decodeJSONLines[map[string]icebergMetadata](w.read("catalog.json"))[0])
		w.streamIntoTable("iceberg", c.url("streamed"), 3)
		w.addNumberFile(3)
		c.runIncrementalJobs()

		for _, table := range []string{"streamed", "accepted", "dropped", "copied"} {
			w.wantNumbers(table, w.readTableNumbers(c.url(table)), numberRange(1, 3))
			c.wantNoUnusedFiles(table)
		}
	})
}

// streamIntoTable appends a number to the log, and runs a stream until the table contains it.
func (w *testEnv) streamIntoTable(format, table string, n int) {
	w.Helper()
	w.appendToLog(fmt.Sprint(n))
	isCaughtUp := func() bool {
		// A query starts a process, so wait for the number's file first.
		return len(w.findDataFiles(filepath.Base(table))) >= n && slices.Contains(parseNumberColumn(w.queryTable(table).stdout), n)
	}
	w.runUntilCaughtUp(isCaughtUp, syscall.SIGINT, w.tableStreamArgs(format, table)...)
}

func (w *testEnv) tableStreamArgs(format, table string) []string {
	const job = "{source: {files: [log.csv]}, follow: {}, stages: [{sql: FROM input}], sink: {format: %s, files: {folder: %q, every: 1s}}}"
	return bookmarkedRunArgs("--key", "stream", w.writeTempJobFile(job, format, table))
}

func (w *testEnv) findDataFiles(folder string) []string {
	return slices.DeleteFunc(w.findFiles(folder), func(path string) bool { return filepath.Ext(path) != ".parquet" })
}

func incrementalTableArgs(format, input, table string) []string {
	return bookmarkedRunArgs("--incremental", "--sql", "FROM input", input, "-o", table, "--output-format", format)
}

func (w *testEnv) queryTable(table string) runResult {
	w.Helper()
	return w.run("run", "--keep", "0", "--sql", "FROM input", table, "--output-format", "json")
}

func (w *testEnv) readTableNumbers(table string) []int {
	w.Helper()
	got := w.queryTable(table)
	w.wantSuccess(got, got.stdout)
	return parseNumberColumn(got.stdout)
}

// fixtureCatalog is an Iceberg REST catalog whose tables can be saved in a fixture, which those of the reference
// implementation cannot. It supports appends from one writer at a time.
type fixtureCatalog struct {
	w       *testEnv
	address string
	// If one of these channels contains a function, the next commit that adds files calls it.
	killAfterCommit, killInsteadOfCommit chan func()

	sync.Mutex
	tables map[string]icebergMetadata
}

// icebergMetadata is the metadata of an Iceberg table, as JSON.
type icebergMetadata = map[string]any

// icebergRequest is a request that creates a table or commits to one.
type icebergRequest struct {
	Name       string
	Schema     any
	Properties map[string]any
	IsStaged   bool `json:"stage-create"`
	Updates    []map[string]any
}

func startFixtureCatalog(w *testEnv, tables map[string]icebergMetadata) *fixtureCatalog {
	c := &fixtureCatalog{w: w, tables: tables, killAfterCommit: make(chan func(), 1), killInsteadOfCommit: make(chan func(), 1)}
	routes := http.NewServeMux()
	routes.HandleFunc("GET /v1/config", func(to http.ResponseWriter, _ *http.Request) { fmt.Fprint(to, "{}") })
	routes.HandleFunc("/v1/namespaces/db/tables", c.serveTable)
	routes.HandleFunc("/v1/namespaces/db/tables/{table}", c.serveTable)
	server := httptest.NewServer(routes)
	w.Cleanup(server.Close)
	c.address = server.Listener.Addr().String()
	return c
}

func (c *fixtureCatalog) url(table string) string { return "iceberg://" + c.address + "/db/" + table }

func (c *fixtureCatalog) runIncrementalJobs() {
	c.w.Helper()
	c.w.wantSuccess(c.w.run(incrementalTableArgs("iceberg", "in", c.url("accepted"))...), "")
	c.w.wantSuccess(c.w.run(incrementalTableArgs("iceberg", "in", c.url("dropped"))...), "")
	c.w.wantSuccess(c.w.run(incrementalTableArgs("iceberg", c.url("accepted"), c.url("copied"))...), "")
}

// serveTable creates, changes or loads a table.
func (c *fixtureCatalog) serveTable(to http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil { // the client was killed
		return
	}
	c.Lock()
	defer c.Unlock()

	table := c.tables[r.PathValue("table")]
	switch {
	case r.PathValue("table") == "":
		table = c.createTable(decodeJSONLines[icebergRequest](string(body))[0])
	case table == nil:
		http.Error(to, `{"error": {"message": "no such table"}}`, http.StatusNotFound)
		return
	case r.Method == http.MethodPost:
		c.commit(table, decodeJSONLines[icebergRequest](string(body))[0])
	}
	_ = json.NewEncoder(to).Encode(map[string]any{"metadata": table}) // this fails if the client was killed
}

func (c *fixtureCatalog) createTable(request icebergRequest) icebergMetadata {
	table := icebergMetadata{
		"format-version": 2, "table-uuid": rand.Text(), "location": c.w.path(request.Name), "properties": request.Properties,
		"schemas": []any{request.Schema}, "last-column-id": 1, "snapshots": []any{},
	}
	if !request.IsStaged {
		c.tables[request.Name] = table
	}
	return table
}

func (c *fixtureCatalog) commit(table icebergMetadata, request icebergRequest) {
	if addsFiles := strings.Contains(fmt.Sprint(request.Updates), "added-data-files"); addsFiles {
		select {
		case kill := <-c.killInsteadOfCommit:
			kill()
			return
		case kill := <-c.killAfterCommit:
			defer kill()
		default:
		}
	}

	for _, update := range request.Updates {
		switch update["action"] {
		case "add-snapshot":
			table["snapshots"] = append(table["snapshots"].([]any), update["snapshot"])
			table["last-sequence-number"] = update["snapshot"].(map[string]any)["sequence-number"]
		case "set-snapshot-ref":
			table["current-snapshot-id"] = update["snapshot-id"]
		case "set-properties":
			maps.Copy(table["properties"].(map[string]any), update["updates"].(map[string]any))
		default:
			c.w.Errorf("the catalog doesn't support the update %v", update)
		}
	}
}

// wantNoUnusedFiles checks that a table's folder contains only the data files of its last snapshot, and one marker.
func (c *fixtureCatalog) wantNoUnusedFiles(table string) {
	c.w.Helper()
	c.Lock()
	defer c.Unlock()
	snapshots := c.tables[table]["snapshots"].([]any)
	want := snapshots[len(snapshots)-1].(map[string]any)["summary"].(map[string]any)["total-data-files"]

	dataFiles := c.w.findDataFiles(table)
	if fmt.Sprint(len(dataFiles)) != want {
		c.w.Errorf("%s uses %s data files, but contains %q", table, want, dataFiles)
	}
	if markers := c.w.listFolder(table + "/data/_bookmarks"); len(markers) != 1 {
		c.w.Errorf("%s contains the markers %q, want one", table, markers)
	}
}
