package iceberg

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"

	ice "github.com/apache/iceberg-go"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// catalogFixture is a test table in a real catalog server. The table's namespace is the name of the test. Its data
// files are only named in manifests, and are never written.
type catalogFixture struct {
	*testing.T
	address string
	table   *catalogTable
	folder  string
}

func TestCommit_WorksWithRESTCatalog(t *testing.T) {
	longtest.Skip(t)
	server, err := testservers.StartIceberg("file:" + t.TempDir())
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skip(err)
	}
	must.OK(t, err)
	t.Cleanup(func() { must.OK(t, server.Close()) })
	for name, test := range map[string]func(catalogFixture){
		"races/nested": testRacesAndLostResponses, "late": testLateRequest, "stream": testLongStream, "types": testPartitionsOfEveryType, "refusals": testRefusedCommits,
		"transforms": testMergeKeepsTransforms,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := catalogFixture{T: t, address: server.Address}
			l.table = l.openTable(l.address)
			l.folder = must.Get(l.table.FolderForNewTable(t.Context()))
			test(l)
		})
	}
}

func (l catalogFixture) openTable(address string) *catalogTable {
	return must.Get(OpenInCatalog(lake.NewStorage(nil), nil, "iceberg://"+address+strings.TrimPrefix(l.Name(), "TestCommit_WorksWithRESTCatalog")+"/t")).(*catalogTable)
}

// newChange returns a commit of one file that may create the table.
func (l catalogFixture) newChange(writer string, epoch int64) *lake.Change {
	file := &lake.DataFile{Path: fmt.Sprintf("%s/data/%s-%d", l.folder, writer, epoch), SizeBytes: 100, RowCount: 10, PartitionValues: map[string]*string{"p": new(fmt.Sprint(epoch))}}
	return &lake.Change{
		WriterName: writer, Epoch: epoch, AddedFiles: []*lake.DataFile{file},
		Folder: l.folder, Columns: []lake.Field{{Name: "p", Type: "BIGINT", ID: 1}}, PartitionBy: []string{"p"},
	}
}

// listFileNames returns the sorted names of the table's files.
func (l catalogFixture) listFileNames() (names []string) {
	for _, f := range must.Get(listCurrentFiles(l.Context(), l.table)) {
		names = append(names, path.Base(f.Path))
	}
	slices.Sort(names)
	return names
}

// applyUpdates changes the table as another writer.
func (l catalogFixture) applyUpdates(updates ...jsonObject) {
	l.Helper()
	must.OK(l, l.table.sendWithTokenRefresh(l.Context(), l.table.cachedPaths.Load().table, jsonObject{"requirements": []jsonObject{}, "updates": updates}, nil))
}

// startProxy starts a proxy to the catalog, and returns the proxy's address. The proxy calls post for each POST
// request. The function post may forward the request by calling pass, now or later. It returns the status for the
// client, or 0 to send the catalog's response.
func (l catalogFixture) startProxy(post func(pass func() int) int) string {
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, answer, status := must.Get(io.ReadAll(r.Body)), []byte(nil), 0
		request := must.Get(http.NewRequest(r.Method, "http://"+l.address+r.RequestURI, bytes.NewReader(body)))
		request.Header.Set("Content-Type", "application/json")
		pass := func() int {
			response := must.Get(http.DefaultClient.Do(request))
			defer response.Body.Close()
			answer, status = must.Get(io.ReadAll(response.Body)), response.StatusCode
			return status
		}
		if r.Method == http.MethodGet {
			pass()
		} else if instead := post(pass); instead != 0 {
			w.WriteHeader(instead)
			return
		}
		w.WriteHeader(status)
		_, _ = w.Write(answer)
	}))
	l.Cleanup(proxy.Close)
	return proxy.Listener.Addr().String()
}

// Each of four writers runs twice concurrently, and all of them try to create the table.
func testRacesAndLostResponses(l catalogFixture) {
	lossy := l.startProxy(func(pass func() int) int {
		fate := rand.N(4)
		if fate > 0 {
			pass()
		}
		return []int{http.StatusBadGateway, http.StatusGatewayTimeout, 0, 0}[fate]
	})
	const epochs = 4
	var want []string
	var writers sync.WaitGroup
	for i := range 8 {
		writer := fmt.Sprint("w", i/2)
		for epoch := range epochs {
			want = append(want, fmt.Sprint(writer, "-", epoch))
		}
		writers.Go(func() {
			for epoch := int64(0); epoch < epochs; {
				if err := l.openTable(lossy).Commit(l.Context(), l.newChange(writer, epoch)); err == nil {
					epoch++
				} else if httpStatusCode(err) < 500 && httpStatusCode(err) != http.StatusConflict {
					l.Error(err)
					return
				}
			}
		})
	}
	writers.Wait()
	slices.Sort(want)
	if got := l.listFileNames(); !slices.Equal(got, slices.Compact(want)) {
		l.Errorf("the table has %v", got)
	}
}

// A delayed request that reaches the catalog after its retry has succeeded must be refused, even if it adds no
// file.
func testLateRequest(l catalogFixture) {
	must.OK(l, l.table.Commit(l.Context(), l.newChange("w", 5)))
	held := make(chan func() int, maxCommitFailures)
	slow := l.openTable(l.startProxy(func(pass func() int) int {
		held <- pass
		return http.StatusGatewayTimeout
	}))
	first, second := l.newChange("w", 3), l.newChange("w", 4)
	first.ExpectedLastEpoch, second.ExpectedLastEpoch, second.AddedFiles = new(int64(5)), new(int64(5)), nil
	wantError(l, slow.Commit(l.Context(), first), "504")
	must.OK(l, l.table.Commit(l.Context(), second))
	for range maxCommitFailures {
		if status := (<-held)(); status == http.StatusOK {
			l.Error("the catalog has accepted a late request")
		}
	}
	must.OK(l, l.table.Commit(l.Context(), first))
	if got, epoch := l.listFileNames(), must.Get(l.table.LastCommittedEpoch(l.Context(), "w")); len(got) != 1 || epoch != 4 {
		l.Errorf("the table has %v at the epoch %d", got, epoch)
	}
}

// A stream's manifests are merged, and the table still knows the stream's epoch after its snapshots have expired.
func testLongStream(l catalogFixture) {
	const epochs = 2 * minManifestsToMerge
	must.OK(l, l.table.Commit(l.Context(), l.newChange("job", 0)))
	first := must.Get(l.table.Snapshot(l.Context(), lake.SnapshotSelector{})).Version
	l.applyUpdates(jsonObject{"action": "set-snapshot-ref", "ref-name": "main", "type": "branch", "snapshot-id": first, "min-snapshots-to-keep": 7})
	for epoch := range int64(epochs) {
		must.OK(l, l.table.Commit(l.Context(), l.newChange("stream", epoch)))
	}
	s, m := must.Get(l.table.Snapshot(l.Context(), lake.SnapshotSelector{})), must.Get(l.table.loadMetadata(l.Context()))
	for i, f := range must.Get(appendedAfter(l.Context(), l.table, first, s)) {
		if want := fmt.Sprint("stream-", i); path.Base(f.Path) != want {
			l.Errorf("the appended file %d is %s", i, f.Path)
		}
	}
	last := m.snapshotsByID[m.CurrentSnapshotID]
	if manifests := must.Get(manifestReader{m, l.table.storage, nil}.readManifestList(l.Context(), last)); len(manifests) > minManifestsToMerge {
		l.Errorf("the list has %d manifests", len(manifests))
	}
	if last.Summary["total-records"] != fmt.Sprint(10*(epochs+1)) || string(m.RefsByName[mainBranch]["min-snapshots-to-keep"]) != "7" || !strings.HasPrefix(last.ManifestListPath, "file:") {
		l.Errorf("the last snapshot is %+v, on the branch %s", last, m.RefsByName[mainBranch])
	}
	l.applyUpdates(jsonObject{"action": "remove-snapshots", "snapshot-ids": []int64{first}})
	must.OK(l, l.table.Commit(l.Context(), l.newChange("job", 0)))
	if got := l.listFileNames(); len(got) != epochs+1 {
		l.Errorf("the table has %v", got)
	}
	if got, want := l.runPyIceberg(`print(len(t.scan().plan_files()), [f.file.partition[0] for f in t.scan("p = 3").plan_files()])`), fmt.Sprint(epochs+1, " [3]"); got != want {
		l.Errorf("pyiceberg finds %s, want %s", got, want)
	}
}

// runPyIceberg runs a Python script in which the variable t is the table.
func (l catalogFixture) runPyIceberg(script string) string {
	l.Helper()
	const load = "import sys\nfrom pyiceberg.catalog.rest import RestCatalog\nt = RestCatalog('c', uri=sys.argv[1]).load_table((sys.argv[2], 't'))\n"
	out, err := exec.Command("python3", "-W", "ignore", "-c", load+script, "http://"+l.address, path.Base(l.Name())).CombinedOutput()
	if err != nil {
		l.Fatalf("%v: %s", err, out)
	}
	return strings.TrimSpace(string(out))
}

func testPartitionsOfEveryType(l catalogFixture) {
	// Each case has three spellings of a value: text is DuckDB's, python is what pyiceberg reads, and back is what
	// Millrace reads back. The last is set only if it differs from text.
	cases := []struct{ duck, text, python, back string }{
		{"BOOLEAN", "true", "True", ""},
		{"INTEGER", "-7", "-7", ""},
		{"DOUBLE", "-2.5", "-2.5", ""},
		{"FLOAT", "0.5", "0.5", ""},
		{"DECIMAL(38,10)", "-1234567890123456789012345678.0123456789", "-1234567890123456789012345678.0123456789", ""},
		{"DECIMAL(4,1)", "12.8", "12.8", ""},
		{"DATE", "1969-12-31", "-1", ""},
		{"TIME", "00:00:01.5", "1500000", ""},
		{"TIMESTAMP", "1969-12-31 23:59:59.999999", "-1", ""},
		{timestampTZ, "1970-01-01 05:30:01+05:30", "1000000", "1970-01-01 00:00:01+00"},
		{"VARCHAR", "a/b é", "a/b é", ""},
		{"BLOB", `a\x00\xFF`, `b'a\x00\xff'`, `\x61\x00\xFF`},
		{"UUID", "f79c3e09-677c-4bbd-a479-3f349cb785e7", "f79c3e09-677c-4bbd-a479-3f349cb785e7", ""},
	}
	change := l.newChange("w", 0)
	full, nulls := change.AddedFiles[0], l.newChange("w", 1).AddedFiles[0]
	change.Columns, change.PartitionBy, change.AddedFiles, full.BoundsByColumn = nil, nil, append(change.AddedFiles, nulls), map[string]lake.ColumnBounds{}
	var want []string
	for i, c := range cases {
		name := fmt.Sprint(i, " é.", i)
		change.Columns = append(change.Columns, lake.Field{Name: name, Type: c.duck, ID: int32(i + 1)})
		change.PartitionBy, want = append(change.PartitionBy, name), append(want, c.python)
		full.PartitionValues[name], nulls.PartitionValues[name], full.BoundsByColumn[name] = &c.text, nil, lake.ColumnBounds{Min: &c.text, Max: &c.text}
	}
	must.OK(l, l.table.Commit(l.Context(), change))
	files := must.Get(listCurrentFiles(l.Context(), l.table))
	for i, c := range cases {
		name, back := change.PartitionBy[i], cmp.Or(c.back, c.text)
		if value, has := files[1].PartitionValues[name]; formatOptionalText(files[0].PartitionValues[name]) != back || value != nil || !has {
			l.Errorf("%s: got the values %s and %s", c.duck, formatOptionalText(files[0].PartitionValues[name]), formatOptionalText(value))
		}
		if b := files[0].BoundsByColumn[name]; c.duck != "BLOB" && c.duck != "UUID" && (formatOptionalText(b.Min) != back || formatOptionalText(b.Max) != back) {
			l.Errorf("%s: got the bounds %s and %s", c.duck, formatOptionalText(b.Min), formatOptionalText(b.Max))
		}
	}
	got := l.runPyIceberg(`
from pyiceberg.conversions import from_bytes
file = t.scan().plan_files()[0].file
for i, f in enumerate(t.schema().fields):
    print(file.partition[i])
    assert str(f.field_type) == "uuid" or from_bytes(f.field_type, file.upper_bounds[f.field_id]) == file.partition[i], f`)
	if got != strings.Join(want, "\n") {
		l.Errorf("pyiceberg finds\n%s", got)
	}
}

func testRefusedCommits(l catalogFixture) {
	refused := func(want string, edit func(*lake.Change)) {
		l.Helper()
		change := l.newChange("w", 1)
		edit(change)
		wantError(l, l.table.Commit(l.Context(), change), want)
	}
	refused("lacks the type UBIGINT", func(c *lake.Change) { c.Columns[0].Type = "UBIGINT" })
	refused("was dropped", func(c *lake.Change) { c.BaseSnapshot = &lake.Snapshot{} })
	must.OK(l, l.table.Commit(l.Context(), l.newChange("w", 0)))
	base := must.Get(l.table.Snapshot(l.Context(), lake.SnapshotSelector{}))
	must.OK(l, l.table.CheckWritable(base))
	refused("only appends", func(c *lake.Change) { c.RemovedFiles = c.AddedFiles })
	refused("only appends", func(c *lake.Change) { c.ReplaceScope = lake.ReplacesAll })
	refused("outside its folder", func(c *lake.Change) { c.AddedFiles[0].Path = "/etc/passwd" })
	refused("no value for the partition column", func(c *lake.Change) { c.AddedFiles[0].PartitionValues = nil })
	refused("created again", func(c *lake.Change) { c.BaseSnapshot = &lake.Snapshot{TableID: "another"} })
	refused("has changed the columns", func(c *lake.Change) { c.Columns[0].ID = 2 })
	refused("has changed the columns", func(c *lake.Change) { c.PartitionBy = nil })
	onBase := func(c *lake.Change) { c.BaseSnapshot = base }
	renamed := ice.NewSchema(1, ice.NestedField{ID: 1, Name: "q", Type: ice.Int64Type{}})
	l.applyUpdates(jsonObject{"action": "add-schema", "schema": renamed}, jsonObject{"action": "set-current-schema", "schema-id": -1})
	refused("has changed the columns", onBase)
	buckets := jsonObject{"spec-id": 1, "fields": []jsonObject{{"source-id": 1, "field-id": 1001, "name": "b", "transform": "zorder"}}}
	l.applyUpdates(jsonObject{"action": "add-spec", "spec": buckets}, jsonObject{"action": "set-default-spec", "spec-id": -1})
	refused("the partition transform zorder", onBase)
	l.applyUpdates(jsonObject{"action": "upgrade-format-version", "format-version": 3})
	wantError(l, l.table.CheckWritable(must.Get(l.table.Snapshot(l.Context(), lake.SnapshotSelector{}))), "format version 3")
	if got := l.listFileNames(); len(got) != 1 {
		l.Errorf("the table has %v", got)
	}
}

func TestPartitionSummary_MatchesIcebergGo(t *testing.T) {
	for _, c := range []struct {
		duck   string
		of     ice.Type
		sorted []string
	}{
		{"BOOLEAN", ice.BooleanType{}, []string{"false", "true"}},
		{"INTEGER", ice.Int32Type{}, []string{"-2", "1", "256"}},
		{"BIGINT", ice.Int64Type{}, []string{"-2", "1", "256"}},
		{"FLOAT", ice.Float32Type{}, []string{"-0.0", "0.0", "NaN", "0.1"}},
		{"DECIMAL(9,2)", ice.DecimalTypeOf(9, 2), []string{"-1.29", "-0.01", "0.00", "1.28"}},
		{"VARCHAR", ice.StringType{}, []string{"", "z", "é"}},
	} {
		of, values := primitiveFromDuckType(c.duck), []any{nil}
		for _, text := range slices.Backward(c.sorted) {
			values = append(values, must.Get(of.parseValue(text)))
		}
		encoded := func(text string) []byte { return must.Get(must.Get(ice.StringLiteral(text).To(c.of)).MarshalBinary()) }
		got := of.summarizePartition(values)
		hasEnds := bytes.Equal(*got.LowerBound, encoded(c.sorted[0])) && bytes.Equal(*got.UpperBound, encoded(c.sorted[len(c.sorted)-1]))
		if !hasEnds || !got.HasNull || *got.HasNaN != of.isFloat() {
			t.Errorf("%s: got %x to %x in %+v", c.duck, *got.LowerBound, *got.UpperBound, got)
		}
	}
}
