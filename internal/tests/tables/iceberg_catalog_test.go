//go:build linux && cgo

package tables

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// TestIceberg_WritesThroughRESTCatalog runs the tests that need a REST catalog, but have no counterpart for Delta.
func TestIceberg_WritesThroughRESTCatalog(t *testing.T) {
	u := newTestUser(t)
	catalog, err := testservers.StartIceberg(u.dir)
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skip(err)
	}
	must.OK(u, err)
	t.Cleanup(func() { must.OK(u, catalog.Close()) })

	for name, test := range map[string]func(*writeFixture){
		"transforms": testPartitionTransforms, "many": testLargeAppendWritesFewFiles, "oauth": testOAuthTokenExpiry,
	} {
		t.Run(name, func(t *testing.T) {
			w := &writeFixture{testUser: newTestUser(t), catalogAddress: catalog.Address, namespace: name, warehouseDir: u.dir}
			w.postToCatalog("", `{"namespace":["`+name+`"]}`)
			test(w)
		})
	}
}

// postToCatalog sends a request to the catalog, at a path below its namespaces.
func (w *writeFixture) postToCatalog(path, body string) {
	w.Helper()
	response, err := http.Post("http://"+w.catalogAddress+"/v1/namespaces"+path, "application/json", strings.NewReader(body))
	must.OK(w, err)
	defer response.Body.Close()
	if text, _ := httputil.DumpResponse(response, true); response.StatusCode != http.StatusOK {
		w.Fatalf("%s: %.1000s", body, text)
	}
}

// createIcebergTable creates a table to which jobs may add columns. Columns are as in "id:long ts:date", and partitions
// as in "day:ts".
func (w *writeFixture) createIcebergTable(name, columns, partitions string) {
	w.Helper()
	var names, fields, spec []string
	for i, c := range strings.Fields(columns) {
		column, typ, _ := strings.Cut(c, ":")
		names = append(names, column)
		fields = append(fields, fmt.Sprintf(`{"id":%d,"name":%q,"type":%q,"required":false}`, i+1, column, typ))
	}
	for i, p := range strings.Fields(partitions) {
		transform, column, _ := strings.Cut(p, ":")
		spec = append(spec, fmt.Sprintf(`{"field-id":%d,"name":"p%d","transform":%q,"source-id":%d}`, 1000+i, i, transform,
			slices.Index(names, column)+1))
	}

	w.postToCatalog("/"+w.namespace+"/tables",
		fmt.Sprintf(`{"name":%q,"properties":{"millrace.created":"true"},"schema":{"type":"struct","fields":[%s]},"partition-spec":{"spec-id":0,"fields":[%s]}}`,
			name, strings.Join(fields, ","), strings.Join(spec, ",")))
}

// The values lie on both sides of 0 and of 1970. The row with the id 7 is NULL in all other columns.
const (
	signBoundaryColumns = "id:long n:int price:decimal(9,2) d:date wall:timestamp instant:timestamptz word:string uid:uuid raw:binary"
	signBoundaryRowsSQL = `SELECT range AS id, v.* FROM range(12), LATERAL (SELECT IF(range = 7, NULL, {
	n: (range * 5 - 30)::INTEGER, price: (range * 0.32 - 1.28)::DECIMAL(9, 2), d: DATE '1969-12-31' + ((range - 4) * 100)::INTEGER,
	wall: TIMESTAMP '1969-12-31 23:59:59.999999' + to_microseconds(range % 2) + to_days(((range // 2 - 2) * 200)::INTEGER),
	instant: TIMESTAMPTZ '1970-01-01 00:00:00+00' + to_minutes((range - 5) * 40),
	word: ['日本語です', '日本', 'a/b=c', '', 'NULL', '😀é😀'][range % 6 + 1],
	uid: ('f79c3e09-677c-4bbd-a479-3f349cb785e' || range % 10)::UUID, raw: encode('é' || range)}) AS v)`
)

// testPartitionTransforms writes tables with each of Iceberg's partition transforms, and checks that other tools find
// every row in the partition that they compute for it.
func testPartitionTransforms(w *writeFixture) {
	w.extraEnv = append(w.extraEnv, "TZ=America/St_Johns")

	// DuckDB's reader computes the wrong partition for a filter's time before 1970, and fails on a negative decimal.
	// A leading ! marks the filters that DuckDB must skip for this reason.
	times := []string{"d = '1969-12-31'", "!wall = '1969-12-31T23:59:59.999999'", "instant >= '1970-01-01T00:00:00+00:00'", "wall IS NULL"}
	values := []string{"n = -5", "!price = -1.28", "word = '日本語です'", "word IS NULL"}

	w.runMillrace("run", signBoundaryRowsSQL, "-o", "all.parquet")
	var tables []string
	for name, c := range map[string]struct {
		partitions string
		filters    []string
	}{
		"years":  {"year:d year:wall year:instant", times},
		"months": {"month:d month:wall month:instant", times},
		"days":   {"day:d day:wall day:instant", times},
		"hours":  {"hour:wall hour:instant", times},
		"buckets": {
			"bucket[7]:id bucket[7]:n bucket[7]:price bucket[7]:d bucket[7]:wall bucket[7]:word bucket[7]:uid bucket[7]:raw",
			slices.Concat(times[:2], values),
		},
		"truncated": {"truncate[4]:id truncate[10]:n truncate[50]:price truncate[2]:word truncate[1]:raw", append(values, "n < -10")},
		"mixed":     {"bucket[2]:instant void:price day:instant identity:word truncate[1]:word", []string{times[2], values[1], values[2]}},
	} {
		w.createIcebergTable(name, signBoundaryColumns, c.partitions)
		w.runMillrace(w.writeArgs(name, "FROM 'all.parquet' WHERE id < 9")...)
		w.runMillrace(w.writeArgs(name, "--incremental", "--append", "FROM input WHERE id >= 9", "all.parquet")...)
		w.addExpectedRows(w.tableLocation(name), signBoundaryRowsSQL, c.filters...)
		w.expectRunOutput("n\n3\n",
			"SELECT count(*) AS n FROM '"+w.tableLocation(name)+"' WHERE wall < '1970-01-01' AND n > -20 OR word IS NULL")
		tables = append(tables, w.tableLocation(name))
	}

	// The stream also adds a column.
	w.createIcebergTable("streamed", "id:long ts:timestamp", "day:ts bucket[2]:id")
	stream := w.millraceCommand(w.writeArgs("streamed", "--follow", "FROM input", "-")...)
	stream.Stdin = strings.NewReader(`{"id":0,"ts":"1969-12-31 23:00:00","k":"a"}` + "\n" +
		`{"id":1,"ts":"1970-01-01 00:00:00","k":"a"}` + "\n")
	w.mustRun(stream)
	w.addExpectedRows(w.tableLocation("streamed"),
		"SELECT range AS id, TIMESTAMP '1969-12-31 23:00:00' + to_hours(range) AS ts, 'a' AS k FROM range(2)",
		"ts < '1970-01-01T00:00:00'", "id = 1")

	// The planner doesn't know the columns of a function's result, one of which is new.
	w.createIcebergTable("mapped", "d:date", "month:d")
	w.writeFile("a.csv", "id,d\n0,1969-12-31\n1,1970-01-01\n")
	w.writeFile("f.py", "def f(row): return row\n")
	w.runMillrace(w.writeArgs("mapped", "--python", "f.py:f", "a.csv")...)
	w.addExpectedRows(w.tableLocation("mapped"), "SELECT DATE '1969-12-31' + range::INTEGER AS d, range AS id FROM range(2)")

	w.expectFailure(`lacks the column "ts"`, w.writeArgs("streamed", "--append", "SELECT 1 AS id")...)
	w.expectFailure("is partitioned by day(ts), bucket[2](id)",
		w.writeArgs("streamed", "--append", "--partition-by", "id", "SELECT 1 AS id")...)
	w.expectFailure("filter such rows out",
		w.writeArgs("truncated", "--append", "SELECT * REPLACE (-2147483648 AS n) FROM 'all.parquet'")...)
	w.expectFailure("branch=, which is only for reading", w.writeArgs("days?branch=audit", "--append", "FROM 'all.parquet'")...)
	if rows := w.mustRun(w.otherToolCommand(append([]string{"misplaced", w.tableLocation("streamed")}, tables...)...)).stdout; rows != "" {
		w.Error(rows)
	}
	w.verifyExpectedRows()
}

// testLargeAppendWritesFewFiles checks that an append to a partitioned table doesn't create many small files.
func testLargeAppendWritesFewFiles(w *writeFixture) {
	// Each input file has rows of each day, so a file for each batch and day would give 200 files.
	for i := range 10 {
		text := "id,ts\n"
		for day := range 20 {
			text += fmt.Sprintf("%d,2026-01-%02d 0%[1]d:00:00\n", i, day+1)
		}
		w.writeFile(fmt.Sprintf("in/%d.csv", i), text)
	}
	w.createIcebergTable("days", "id:long ts:timestamp", "day:ts")
	w.runMillrace(w.writeArgs("days", "--batch", "20", "FROM input", "in")...)
	w.expectRunOutput("n,few\n200,true\n", "SELECT count(*) AS n, count(DISTINCT filename) < 50 AS few FROM '"+w.tableLocation("days")+"'")

	// One batch has more rows than the writer holds back, so it writes each bucket twice.
	w.createIcebergTable("buckets", "id:long filler:string", "bucket[3]:id")
	w.runMillrace(w.writeArgs("buckets", "SELECT range AS id, repeat('x', 1000) || range AS filler FROM range(90000)")...)
	w.expectRunOutput("n,ids,files\n90000,90000,6\n",
		"SELECT count(*) AS n, count(DISTINCT id) AS ids, count(DISTINCT filename) AS files FROM '"+w.tableLocation("buckets")+"'")
}

// The proxy lets a token expire when a job first tries to commit with it.
func testOAuthTokenExpiry(w *writeFixture) {
	w.createIcebergTable("t", "id:long", "")

	catalog := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: w.catalogAddress})
	var lock sync.Mutex
	issued, valid, expired := 0, map[string]bool{}, false
	proxy := httptest.NewServer(http.HandlerFunc(func(out http.ResponseWriter, r *http.Request) {
		lock.Lock()
		defer lock.Unlock()
		isLogin := r.URL.Path == "/v1/oauth/tokens"
		if r.Method == http.MethodPost && !isLogin && !expired {
			expired = true
			clear(valid)
		}
		switch {
		case isLogin && r.PostFormValue("grant_type")+r.PostFormValue("client_id")+r.PostFormValue("client_secret") == "client_credentialsmehunter2":
			issued++
			valid[fmt.Sprint("Bearer t", issued)] = true
			out.Header().Set("Content-Type", "application/json")
			fmt.Fprintf(out, `{"access_token":"t%d","token_type":"bearer","expires_in":36000}`, issued)
		case valid[r.Header.Get("Authorization")]:
			catalog.ServeHTTP(out, r)
		default:
			out.WriteHeader(http.StatusUnauthorized)
		}
	}))
	defer proxy.Close()

	guarded := "iceberg://" + proxy.Listener.Addr().String() + "/" + w.namespace + "/t"
	job := []string{"run", "--retries", "0", "SELECT 1 AS id", "-o", guarded}
	w.expectFailure("ID:SECRET", job...)
	w.extraEnv = append(w.extraEnv, "MILLRACE_ICEBERG_PASSWORD=me:wrong")
	w.expectFailure("MILLRACE_ICEBERG_PASSWORD", job...)
	w.extraEnv = append(w.extraEnv, "MILLRACE_ICEBERG_PASSWORD=me:hunter2")
	w.runMillrace(job...)

	lock.Lock()
	if issued != 2 || !expired {
		w.Errorf("the job got %d tokens, want one before the expiry and one after it", issued)
	}
	lock.Unlock()
	w.expectRunOutput("id\n1\n", "FROM '"+guarded+"'")
}

// The table i has the rows 0, 1 and 2, its tag has 0, and its branch has 0 and later 7. The table e has its data
// in another folder.
const icebergBranchesScript = `import os, pyarrow as pa
from pyiceberg.catalog.sql import SqlCatalog
here = 'file://' + os.getcwd()
c = SqlCatalog('c', uri='sqlite:///c.db', warehouse=here); c.create_namespace('n')
rows = lambda n: pa.table({'n': [n]})
t = c.create_table('n.i', rows(0).schema, location=here + '/i')
for n in range(3): t.append(rows(n))
first = t.snapshots()[0].snapshot_id
t.manage_snapshots().create_branch(first, 'audit').create_tag(first, 'v1').commit()
t.append(rows(7), branch='audit')
e = c.create_table('n.e', rows(0).schema, location=here + '/e',
  properties={'write.data.path': here + '/data', 'write.object-storage.enabled': 'true'})
e.append(rows(5))`

func TestIceberg_ResolvesHintsBranchesAndTags(t *testing.T) {
	u := newTestUser(t)
	u.runPython(icebergBranchesScript)
	version := func(table string, n int) string {
		found, err := filepath.Glob(u.path(fmt.Sprintf("%s/metadata/%05d-*.json", table, n)))
		must.OK(u, err)
		return found[0]
	}
	hint := func(table string, n int) {
		u.writeFile(table+"/metadata/version-hint.text", strings.TrimSuffix(filepath.Base(version(table, n)), ".metadata.json"))
	}

	const stale = "may be missing"
	hint("i", 1)
	u.expectFailure(version("i", 5)+" "+stale, "run", "FROM input", "i")

	// An incremental job follows a branch, and fails also if the hinted version has nothing new.
	follow := []string{"--incremental", "--key", "k", "FROM input", "i?branch=audit"}
	hint("i", 4)
	must.OK(u, os.Rename(version("i", 5), u.path("later")))
	u.expectRunOutput("n\n0\n", follow...)
	must.OK(u, os.Rename(u.path("later"), u.path("i/metadata/00005-a.metadata.json")))
	u.expectFailure(stale, append([]string{"run"}, follow...)...)
	hint("i", 5)
	u.expectRunOutput("n\n7\n", follow...)
	u.expectRunOutput("n\n0\n", "FROM 'i?tag=v1'")
	u.expectFailure("?branch=NAME or ?tag=NAME", "run", "FROM 'i' AT (VERSION => 'audit')")

	text, err := os.ReadFile(version("i", 5))
	must.OK(u, err)
	must.OK(u, os.WriteFile(version("i", 5), []byte(strings.ReplaceAll(string(text), "file://"+u.dir+"/", "")), 0o600))
	u.expectRunOutput("n\n3\n", "SELECT count(*) AS n FROM input", version("i", 5))

	hint("e", 1)
	log := u.runToExit(u.millraceCommand("run", "FROM input", "e")).stderr
	advised := "e?files=" + u.path("data")
	if !strings.Contains(log, "name it as '"+advised+"'") {
		t.Errorf("a file outside gives %s", log)
	}
	u.extraEnv = append(u.extraEnv, "MILLRACE_TEST_VERIFY=1")
	u.expectRunOutput("n\n5\n", "FROM input", advised)
	u.expectRunOutput("n\n5\n", "SELECT n FROM input JOIN 'e?files=data' USING (n)", "e?files=data")
}
