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

	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// lab is a test table in a real catalog server. The table's namespace is the name of the test. Its data files are
// only named in manifests, and are never written.
type lab struct {
	*testing.T
	address string
	table   *inCatalog
	folder  string
}

func TestCommits(t *testing.T) {
	longtest.Skip(t)
	server, err := testservers.Iceberg("file:" + t.TempDir())
	if errors.Is(err, testservers.ErrMissing) {
		t.Skip(err)
	}
	must.OK(t, err)
	t.Cleanup(func() { must.OK(t, server.Close()) })
	for name, test := range map[string]func(lab){
		"races/nested": racesAndLostAnswers, "late": lateRequest, "stream": longStream, "types": partitionsOfEveryType, "refusals": refusedCommits,
		"transforms": mergedManifestsKeepTransforms,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := lab{T: t, address: server.Address}
			l.table = l.open(l.address)
			l.folder = must.Get(l.table.NewFolder(t.Context()))
			test(l)
		})
	}
}

func (l lab) open(address string) *inCatalog {
	return must.Get(InCatalog(lake.In(nil), nil, "iceberg://"+address+strings.TrimPrefix(l.Name(), "TestCommits")+"/t")).(*inCatalog)
}

// change returns a commit of one file that may create the table.
func (l lab) change(writer string, epoch int64) *lake.Change {
	file := &lake.File{Path: fmt.Sprintf("%s/data/%s-%d", l.folder, writer, epoch), Size: 100, Rows: 10, Values: map[string]*string{"p": new(fmt.Sprint(epoch))}}
	return &lake.Change{
		Writer: writer, Epoch: epoch, Add: []*lake.File{file},
		Folder: l.folder, Columns: []lake.Field{{Name: "p", Type: "BIGINT", ID: 1}}, PartitionBy: []string{"p"},
	}
}

// names returns the sorted names of the table's files.
func (l lab) names() (names []string) {
	for _, f := range must.Get(current(l.Context(), l.table)) {
		names = append(names, path.Base(f.Path))
	}
	slices.Sort(names)
	return names
}

// update changes the table as another writer.
func (l lab) update(updates ...object) {
	l.Helper()
	must.OK(l, l.table.call(l.Context(), l.table.routes.Load().table, object{"requirements": []object{}, "updates": updates}, nil))
}

// proxy starts a proxy to the catalog, and returns the proxy's address. The proxy calls post for each POST
// request. The function post may forward the request by calling pass, now or later. It returns the status for the
// client, or 0 to send the catalog's response.
func (l lab) proxy(post func(pass func() int) int) string {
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
func racesAndLostAnswers(l lab) {
	lossy := l.proxy(func(pass func() int) int {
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
				if err := l.open(lossy).Commit(l.Context(), l.change(writer, epoch)); err == nil {
					epoch++
				} else if statusOf(err) < 500 && statusOf(err) != http.StatusConflict {
					l.Error(err)
					return
				}
			}
		})
	}
	writers.Wait()
	slices.Sort(want)
	if got := l.names(); !slices.Equal(got, slices.Compact(want)) {
		l.Errorf("the table has %v", got)
	}
}

// A delayed request that reaches the catalog after its retry has succeeded must be refused, even if it adds no
// file.
func lateRequest(l lab) {
	must.OK(l, l.table.Commit(l.Context(), l.change("w", 5)))
	held := make(chan func() int, maxFailures)
	slow := l.open(l.proxy(func(pass func() int) int {
		held <- pass
		return http.StatusGatewayTimeout
	}))
	first, second := l.change("w", 3), l.change("w", 4)
	first.After, second.After, second.Add = new(int64(5)), new(int64(5)), nil
	wantError(l, slow.Commit(l.Context(), first), "504")
	must.OK(l, l.table.Commit(l.Context(), second))
	for range maxFailures {
		if status := (<-held)(); status == http.StatusOK {
			l.Error("the catalog has accepted a late request")
		}
	}
	must.OK(l, l.table.Commit(l.Context(), first))
	if got, epoch := l.names(), must.Get(l.table.Committed(l.Context(), "w")); len(got) != 1 || epoch != 4 {
		l.Errorf("the table has %v at the epoch %d", got, epoch)
	}
}

// A stream's manifests are merged, and the table still knows the stream's epoch after its snapshots have expired.
func longStream(l lab) {
	const epochs = 2 * mergeAt
	must.OK(l, l.table.Commit(l.Context(), l.change("job", 0)))
	first := must.Get(l.table.Snapshot(l.Context(), lake.At{})).Version
	l.update(object{"action": "set-snapshot-ref", "ref-name": "main", "type": "branch", "snapshot-id": first, "min-snapshots-to-keep": 7})
	for epoch := range int64(epochs) {
		must.OK(l, l.table.Commit(l.Context(), l.change("stream", epoch)))
	}
	s, m := must.Get(l.table.Snapshot(l.Context(), lake.At{})), must.Get(l.table.load(l.Context()))
	for i, f := range must.Get(appendedAfter(l.Context(), l.table, first, s)) {
		if want := fmt.Sprint("stream-", i); path.Base(f.Path) != want {
			l.Errorf("the appended file %d is %s", i, f.Path)
		}
	}
	last := m.byID[m.Current]
	if manifests := must.Get(reader{m, l.table.storage, nil}.manifests(l.Context(), last)); len(manifests) > mergeAt {
		l.Errorf("the list has %d manifests", len(manifests))
	}
	if last.Summary["total-records"] != fmt.Sprint(10*(epochs+1)) || string(m.Refs[mainBranch]["min-snapshots-to-keep"]) != "7" || !strings.HasPrefix(last.List, "file:") {
		l.Errorf("the last snapshot is %+v, on the branch %s", last, m.Refs[mainBranch])
	}
	l.update(object{"action": "remove-snapshots", "snapshot-ids": []int64{first}})
	must.OK(l, l.table.Commit(l.Context(), l.change("job", 0)))
	if got := l.names(); len(got) != epochs+1 {
		l.Errorf("the table has %v", got)
	}
	if got, want := l.pyiceberg(`print(len(t.scan().plan_files()), [f.file.partition[0] for f in t.scan("p = 3").plan_files()])`), fmt.Sprint(epochs+1, " [3]"); got != want {
		l.Errorf("pyiceberg finds %s, want %s", got, want)
	}
}

// pyiceberg runs a Python script in which the variable t is the table.
func (l lab) pyiceberg(script string) string {
	l.Helper()
	const load = "import sys\nfrom pyiceberg.catalog.rest import RestCatalog\nt = RestCatalog('c', uri=sys.argv[1]).load_table((sys.argv[2], 't'))\n"
	out, err := exec.Command("python3", "-W", "ignore", "-c", load+script, "http://"+l.address, path.Base(l.Name())).CombinedOutput()
	if err != nil {
		l.Fatalf("%v: %s", err, out)
	}
	return strings.TrimSpace(string(out))
}

func partitionsOfEveryType(l lab) {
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
	change := l.change("w", 0)
	full, nulls := change.Add[0], l.change("w", 1).Add[0]
	change.Columns, change.PartitionBy, change.Add, full.Bounds = nil, nil, append(change.Add, nulls), map[string]lake.Bounds{}
	var want []string
	for i, c := range cases {
		name := fmt.Sprint(i, " é.", i)
		change.Columns = append(change.Columns, lake.Field{Name: name, Type: c.duck, ID: int32(i + 1)})
		change.PartitionBy, want = append(change.PartitionBy, name), append(want, c.python)
		full.Values[name], nulls.Values[name], full.Bounds[name] = &c.text, nil, lake.Bounds{Min: &c.text, Max: &c.text}
	}
	must.OK(l, l.table.Commit(l.Context(), change))
	files := must.Get(current(l.Context(), l.table))
	for i, c := range cases {
		name, back := change.PartitionBy[i], cmp.Or(c.back, c.text)
		if value, has := files[1].Values[name]; show(files[0].Values[name]) != back || value != nil || !has {
			l.Errorf("%s: got the values %s and %s", c.duck, show(files[0].Values[name]), show(value))
		}
		if b := files[0].Bounds[name]; c.duck != "BLOB" && c.duck != "UUID" && (show(b.Min) != back || show(b.Max) != back) {
			l.Errorf("%s: got the bounds %s and %s", c.duck, show(b.Min), show(b.Max))
		}
	}
	got := l.pyiceberg(`
from pyiceberg.conversions import from_bytes
file = t.scan().plan_files()[0].file
for i, f in enumerate(t.schema().fields):
    print(file.partition[i])
    assert str(f.field_type) == "uuid" or from_bytes(f.field_type, file.upper_bounds[f.field_id]) == file.partition[i], f`)
	if got != strings.Join(want, "\n") {
		l.Errorf("pyiceberg finds\n%s", got)
	}
}

func refusedCommits(l lab) {
	refused := func(want string, edit func(*lake.Change)) {
		l.Helper()
		change := l.change("w", 1)
		edit(change)
		wantError(l, l.table.Commit(l.Context(), change), want)
	}
	refused("lacks the type UBIGINT", func(c *lake.Change) { c.Columns[0].Type = "UBIGINT" })
	refused("was dropped", func(c *lake.Change) { c.Base = &lake.Snapshot{} })
	must.OK(l, l.table.Commit(l.Context(), l.change("w", 0)))
	base := must.Get(l.table.Snapshot(l.Context(), lake.At{}))
	must.OK(l, l.table.CheckWritable(base))
	refused("only appends", func(c *lake.Change) { c.Remove = c.Add })
	refused("only appends", func(c *lake.Change) { c.Replaces = lake.ReplacesAll })
	refused("outside its folder", func(c *lake.Change) { c.Add[0].Path = "/etc/passwd" })
	refused("no value for the partition column", func(c *lake.Change) { c.Add[0].Values = nil })
	refused("created again", func(c *lake.Change) { c.Base = &lake.Snapshot{ID: "another"} })
	refused("has changed the columns", func(c *lake.Change) { c.Columns[0].ID = 2 })
	refused("has changed the columns", func(c *lake.Change) { c.PartitionBy = nil })
	onBase := func(c *lake.Change) { c.Base = base }
	renamed := ice.NewSchema(1, ice.NestedField{ID: 1, Name: "q", Type: ice.Int64Type{}})
	l.update(object{"action": "add-schema", "schema": renamed}, object{"action": "set-current-schema", "schema-id": -1})
	refused("has changed the columns", onBase)
	buckets := object{"spec-id": 1, "fields": []object{{"source-id": 1, "field-id": 1001, "name": "b", "transform": "zorder"}}}
	l.update(object{"action": "add-spec", "spec": buckets}, object{"action": "set-default-spec", "spec-id": -1})
	refused("the partition transform zorder", onBase)
	l.update(object{"action": "upgrade-format-version", "format-version": 3})
	wantError(l, l.table.CheckWritable(must.Get(l.table.Snapshot(l.Context(), lake.At{}))), "format version 3")
	if got := l.names(); len(got) != 1 {
		l.Errorf("the table has %v", got)
	}
}

func TestSpansAreOrderedAndEncodedAsInIcebergGo(t *testing.T) {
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
		of, values := primitiveOf(c.duck), []any{nil}
		for _, text := range slices.Backward(c.sorted) {
			values = append(values, must.Get(of.parse(text)))
		}
		encoded := func(text string) []byte { return must.Get(must.Get(ice.StringLiteral(text).To(c.of)).MarshalBinary()) }
		got := of.span(values)
		hasEnds := bytes.Equal(*got.Lower, encoded(c.sorted[0])) && bytes.Equal(*got.Upper, encoded(c.sorted[len(c.sorted)-1]))
		if !hasEnds || !got.HasNull || *got.HasNaN != of.isFloat() {
			t.Errorf("%s: got %x to %x in %+v", c.duck, *got.Lower, *got.Upper, got)
		}
	}
}
