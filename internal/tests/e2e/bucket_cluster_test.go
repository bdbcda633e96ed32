//go:build unix

package e2e

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// readSales is a script that reads sales from a bucket, first with DuckDB and then with Polars. For each country,
// it prints the number of rows, the number of distinct orders, and the sum of the amounts. Its arguments are the
// URL and the endpoint.
const readSales = `
import pathlib, sys, duckdb, duckdb_extension_httpfs, polars as pl
url, endpoint = sys.argv[1:]
duckdb.load_extension(str(next(pathlib.Path(duckdb_extension_httpfs.__path__[0]).rglob("*.duckdb_extension"))))
duckdb.sql(f"CREATE SECRET (TYPE s3, KEY_ID 'user', SECRET 'password', ENDPOINT '{endpoint.removeprefix('http://')}', USE_SSL false, URL_STYLE path)")
rows = duckdb.sql(f"SELECT country, count(*), count(DISTINCT id), sum(amount) FROM '{url}/**/*.parquet' GROUP BY 1 ORDER BY 1").fetchall()
options = dict(aws_access_key_id="user", aws_secret_access_key="password", aws_endpoint_url=endpoint, aws_region="us-east-1")
totals = pl.len(), pl.col("id").n_unique(), pl.col("amount").sum()
rows += pl.scan_parquet(url + "/", storage_options=options).group_by("country").agg(*totals).sort("country").collect().rows()
for row in rows:
    print(*row)
`

// The workers have no local data folder, and the store is a bucket too. The first worker that stages a file dies
// before it can report the file.
func TestBucket_JoinNeedsNoSharedDisk(t *testing.T) {
	needSQL(t)
	const orders, customers, countries = 40_000, 1_000, 5
	w, b := newParallelEnv(t, nil), storetest.NewBucket(t, "s3")
	if exec.Command("python3", "-c", "import duckdb, duckdb_extension_httpfs, polars").Run() != nil {
		t.Skip("SKIPPED: Python lacks duckdb, duckdb-extension-httpfs or polars")
	}
	var sums [countries]int
	for part := range 8 {
		text := []byte("id,customer,amount\n")
		for id := part; id < orders; id += 8 {
			text = fmt.Appendf(text, "%d,%d,%d\n", id, id%customers, id%97)
			sums[id%countries] += id % 97
		}
		b.Put(fmt.Sprintf("shop/orders/%d.csv", part), string(text))
	}
	w.write("k.csv", numberCSV(customers))
	w.wantSuccess(w.run("run", "-q", fmt.Sprintf("SELECT k AS customer, 'c' || k %% %d AS country FROM input", countries), "k.csv", "-o", "c.parquet"), "")
	b.PutFile("shop/customers.parquet", w.path("c.parquet"))

	w.extraEnv = append(w.extraEnv, b.Server.Env()...)
	c := w.newCluster(0, "--store", b.Server.URL())
	var killed atomic.Bool
	for _, name := range []string{"w1", "w2", "w3"} {
		own := storetest.NewProxy(t, b.Server.Endpoint())
		p := c.startRestrictedWorker(millraceBinary, name, "--data-root", b.URL("shop")+"?endpoint="+own.Endpoint)
		own.SetFaultHook(func(r storetest.Request) storetest.Fault {
			if r.HTTP.Method == http.MethodPut && r.HTTP.ContentLength > 1_000 && !killed.Swap(true) {
				return storetest.Fault{OnResponse: func(*http.Response) { p.kill() }, DropResponse: true}
			}
			return storetest.Fault{}
		})
		c.awaitWorkerReady(name)
	}
	query := fmt.Sprintf("SELECT id, country, amount FROM '%s' JOIN '%s' USING (customer)", b.URL("shop/orders/*.csv"), b.URL("shop/customers.parquet"))
	c.wantSuccess(c.submitAndWait("-q", query, "--batch=1/6", "--partitions=3", "-o", b.URL("shop/sales"), "--output-format", "parquet", "--partition-by", "country"), "")
	if !killed.Load() {
		t.Error("no worker was killed")
	}
	want := ""
	for i, sum := range sums {
		want += fmt.Sprintf("c%d %d %[2]d %d\n", i, orders/countries, sum)
	}
	if got, err := exec.Command("python3", "-c", readSales, b.URL("shop/sales"), b.Server.Endpoint()).CombinedOutput(); string(got) != want+want {
		t.Errorf("DuckDB and Polars read:\n%s\nwant twice:\n%s%v, in %q", got, want, err, b.Keys("shop/sales"))
	}
}

// The worker's credentials and environment give it access to everything. So only its data roots keep a client's
// job from reading the secrets.
func TestBucket_DataRootsConfineJobs(t *testing.T) {
	needSQL(t)
	w, b := newParallelEnv(t, map[string]string{"local.csv": "k\n1\n"}), storetest.NewBucket(t, "s3")
	other := b.Server.NewBucket(t)
	const open, secret = "k\n1\n", "k\nhidden\n"
	b.PutAll(map[string]string{"data/a.csv": open, "fixed/a.csv": open, "data2/secret.csv": secret, "secret.csv": secret})
	other.Put("data/secret.csv", secret)
	web := httptest.NewServer(http.HandlerFunc(func(out http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/open/a.csv":
			fmt.Fprint(out, open)
		case "/open/moved.csv":
			out.Header().Set("Location", r.FormValue("to"))
			out.WriteHeader(http.StatusFound)
		default:
			t.Errorf("the worker asked for %s", r.URL)
		}
	}))
	t.Cleanup(web.Close)

	w.extraEnv = append(w.extraEnv, b.Env()...)
	c := w.newCluster(0, "--store", b.URL("data/store")+"?endpoint="+b.Server.Endpoint())
	b.Put("data/store/secret.csv", secret)
	c.startRestrictedWorker(millraceBinary, "w1", "--data-root", "/", "--data-root", b.URL("data"), "--data-root", b.DataRootURL("fixed")+":ro", "--data-root", web.URL+"/open")
	c.awaitWorkerReady("w1")
	const asTable = "FROM input UNION FROM read_csv('%s')"
	moved := web.URL + "/open/moved.csv?to="
	for _, path := range []string{b.URL("data"), b.URL("data/**/*.csv"), b.URL("fixed/a.csv"), moved + "/open/a.csv"} {
		c.wantSuccess(c.submitAndWait("-q", "FROM input", path), open)
		c.wantSuccess(c.submitAndWait("-q", fmt.Sprintf(asTable, path), "local.csv"), open)
	}

	refused := func(args ...string) {
		t.Helper()
		got := c.submitAndWait(append([]string{"-q"}, args...)...)
		if got.status == 0 || strings.Contains(got.stdout+got.stderr, "hidden\n") || strings.Contains(got.stderr, "password") {
			t.Errorf("%q: %+v", args, got)
		}
	}
	for _, path := range []string{
		other.URL("data/secret.csv"), b.URL(""), b.URL("data2/secret.csv"), b.URL("data*/secret.csv"),
		b.URL("data/../secret.csv"), b.URL("data/{..,x/y}/secret.csv"), b.URL(`data/\.\./secret.csv`),
		b.URL("data/store/secret.csv"), b.URL("data//store/secret.csv"), b.URL("data/st*/secret.csv"),
		b.URL("data/a.csv") + "?endpoint=" + web.URL,
		web.URL + "/open2/secret.csv", web.URL + "/open/%2e%2e/secret.csv",
		moved + "/secret.csv", moved + "/open/%252e%252e/secret.csv", moved + b.Endpoint + "/" + b.Name + "/secret.csv",
	} {
		refused("FROM input", path)
		refused(fmt.Sprintf(asTable, path), "local.csv")
	}
	refused(fmt.Sprintf("FROM input, read_csv('%s' || '2/secret.csv')", b.URL("data")), "local.csv")
	refused(fmt.Sprintf("FROM input, read_text('%s/secret.csv')", web.URL), "local.csv")
	refused("SELECT getenv('AWS_SECRET_ACCESS_KEY') FROM input", "local.csv")
	for _, folder := range []string{other.URL("data/out"), b.URL(""), b.URL("data2"), b.URL("fixed"), b.URL("data/store")} {
		refused("FROM input", "local.csv", "--overwrite", "-o", folder+"/")
	}
	for _, r := range b.Requests() {
		root, _, _ := strings.Cut(r.Key, "/")
		inRoots := slices.Contains([]string{"data", "fixed"}, root) && !strings.Contains(r.HTTP.URL.Path, other.Name)
		if !inRoots || strings.Contains(r.Key, "/store/") || r.HTTP.Method == http.MethodPut {
			t.Errorf("the worker sent %v", r)
		}
	}

	c.wantSuccess(c.submitAndWait("-q", "FROM input", "local.csv", "--overwrite", "-o", b.URL("data/")), "")
	if got := b.Get("data/store/secret.csv") + b.Get("data2/secret.csv"); got != secret+secret {
		t.Errorf("after the root was overwritten: %q", got)
	}
}

func TestObject_LocalCopiesObeyTempDirAndLimit(t *testing.T) {
	large := strings.Repeat("a line\n", 300_000)
	w := newParallelEnv(t, map[string]string{"table/1.txt": large[:700_000], "table/2.txt": large[:700_000]})
	web := httptest.NewServer(http.HandlerFunc(func(out http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/small.txt":
			fmt.Fprintln(out, "small")
		case "/large.txt":
			fmt.Fprint(out, large)
		case "/ranges.txt":
			out.Header().Set("ETag", `"1"`)
			http.ServeContent(out, r, "", time.Time{}, strings.NewReader(large))
		}
	}))
	t.Cleanup(web.Close)
	c := w.newCluster(0)
	env := w.extraEnv
	w.extraEnv = append(env, "TMPDIR=/dev/null")
	c.startRestrictedWorker(millraceBinary, "w1", "--data-root", web.URL, "--data-root", w.path("table"), "--allow-command", "cat", "--temp-bytes", "1MiB")
	w.extraEnv = env
	c.awaitWorkerReady("w1")
	c.wantSuccess(c.submitAndWait("-q", "--command", "cat", web.URL+"/small.txt"), "small\n")
	for _, args := range [][]string{
		{"--command", "cat", web.URL + "/large.txt"},
		{"--command", "cat {}", web.URL + "/ranges.txt"},
		{"--command", "cat", "--table", "t=table", web.URL + "/small.txt"},
	} {
		if got := c.submitAndWait(args...); got.status == 0 || !strings.Contains(got.stderr, "--temp-bytes") {
			t.Errorf("%v: status %d: %s", args, got.status, got.stderr)
		}
	}
}
