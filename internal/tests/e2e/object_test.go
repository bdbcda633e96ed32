//go:build unix

package e2e

import (
	"compress/gzip"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// newS3Env returns a world with an empty bucket. It skips the test if the build has no SQL support.
func newS3Env(t *testing.T) (*testEnv, *memoryS3) {
	needSQL(t)
	w := newParallelEnv(t, nil)
	return w, w.serveS3()
}

// runQuery runs a query, and prints its result as CSV.
func (w *testEnv) runQuery(query string, args ...string) runResult {
	return w.run(append([]string{"run", "-q", "--output-format", "csv", "--sql", query}, args...)...)
}

func gzipUncompressed(text string) string {
	var packed strings.Builder
	z, _ := gzip.NewWriterLevel(&packed, gzip.NoCompression)
	_, _ = z.Write([]byte(text))
	z.Close()
	return packed.String()
}

func TestObject_ResultsMatchLocalFiles(t *testing.T) {
	w, s3 := newS3Env(t)
	w.write("f.py", "def f(record):\n    return {'m': 2 * record['n']}\n")
	w.wantSuccess(w.run("run", "-q", "--sql", "SELECT range AS n FROM range(5000)", "-o", "n.arrow"), "")
	for key, content := range map[string]string{
		"t/country=AT/a.csv": "n,word\n1,a\n2,b\n", "t/country=DE/b.csv.gz": gzipUncompressed("n,word\n3,c\n"), "t/country=DE/empty.csv": "",
		"names.json": `[{"n": 1, "name": "one"}]`, "n.arrow": w.read("n.arrow"),
	} {
		s3.put(key, content)
		w.write("lake/"+key, content)
	}
	jobs := [][]string{
		{"--sql", "SELECT *, filename FROM input", "@/t"},
		{"--sql", "FROM read_csv('@/t/*/*.csv*') JOIN '@/names.json' USING (n) JOIN a USING (n)", "--table", "a=@/n.arrow"},
		{"--sql", "SELECT path, size, md5(content) FROM input", "--format", "files", "@/t"},
		{"--command", "cat", "@/t/country=DE", "lake/t/country=AT"},
		{"--shell", "--command", "basename {}; cksum < {}", "@/t"},
	}
	if _, err := exec.LookPath("python3"); err == nil {
		jobs = append(jobs, []string{"--python", "f.py:f", "@/t"})
	}
	for _, job := range jobs {
		over := func(place string) runResult {
			got := w.run(strings.Split("run\n-q\n"+strings.ReplaceAll(strings.Join(job, "\n"), "@", place), "\n")...)
			got.stdout = strings.ReplaceAll(got.stdout, place, "@")
			return got
		}
		w.wantSuccess(over("s3://lake"), over("lake").stdout)
	}
	w.wantSuccess(w.run("run", "--dry-run", "--command", "cat {}", "s3://lake/n.arrow"), "cat s3://lake/n.arrow\n")
	web := s3.url + "/lake/t/country=DE/b.csv.gz"
	w.wantSuccess(w.runQuery("SELECT *, filename FROM input", web+"?x=*/y=1/z.json"), "n,word,country,filename\n3,c,DE,"+web+"\n")
	w.wantFailure(w.runQuery("FROM input", "s3://lake/t/*.json"), "s3://lake/t/*.json: no object matches")

	s3.put("words.txt", "a b a\n")
	w.write("words.txt", "a b a\n")
	w.binary = wordcountBinary
	w.wantSuccess(w.run("run", "-q", "--function", "words", "s3://lake/words.txt"), w.run("run", "-q", "--function", "words", "words.txt").stdout)
}

func TestObject_SupportsUploadReplayAndRetryOnCluster(t *testing.T) {
	w, s3 := newS3Env(t)
	s3.put("in/a.txt", "two\nbad\n")
	w.write("first.txt", "one\n")
	w.write("last.txt", "three\n")
	c := w.newCluster(0)
	c.startWorker("w1", "--data-root", "s3://lake/in")
	w.wantSuccess(c.submitAndWait("--upload", "--command", "cat {}", "first.txt", "s3://lake/in", "last.txt"), "one\ntwo\nbad\nthree\n")

	s3.put("in/b.csv", "n\n1\nbad\n")
	id := c.submitAsync("--max-bad", "1", "--types", "n BIGINT", "--sql", "SELECT sum(n) FROM input", "s3://lake/in/b.csv")
	c.awaitJobEnd(id, "partial")
	w.wantFailure(w.run("replay", id, "letter", "1"), "s3://lake/in/b.csv", "bad")

	w.write("check.sh", `read line; [ "$line" != bad ] && echo "$line"`)
	id = c.submitAsync("--max-bad", "1", "--retries", "0", "--batch", "1", "--command", "sh "+strconv.Quote(w.path("check.sh")), "s3://lake/in/a.txt")
	c.awaitJobEnd(id, "partial")
	w.write("check.sh", "cat")
	w.wantSuccess(w.run("replay", id, "letter", "1"), "bad\n")
	w.run("retry", id)
	w.wantSuccess(w.run("result", id), "two\nbad\n")
}

func TestBucket_ReadsKeysWithSpecialCharacters(t *testing.T) {
	t.Parallel()
	needSQL(t)
	for _, scheme := range storetest.Schemes {
		t.Run(scheme, func(t *testing.T) {
			if scheme == "az" && os.Getenv("BUCKET_TESTS") != "full" {
				t.Skip("Azurite takes seconds to start")
			}
			w := newParallelEnv(t, nil)
			b := storetest.NewBucket(t, scheme)
			w.extraEnv = b.Env()
			var urls []string
			rows, lines := "line,filename\n", ""
			for _, name := range []string{"a/b", "a b", "a#b", "a%20b", "a%b", "a&b=c", "a*b", "a+b", "a?b", "a[b]", "a{b", "ü"} {
				b.Put("in +/"+name+".txt", name+"\n")
				url := b.URL("in +/" + name + ".txt")
				urls, rows, lines = append(urls, url), rows+name+","+url+"\n", lines+name+"\n"
			}
			w.wantSuccess(w.runQuery("SELECT line, filename FROM input", b.URL("in +/**/*.txt")), rows)
			w.wantSuccess(w.run(append([]string{"run", "-q", "--command", "cat {}"}, urls...)...), lines)

			var once sync.Once
			b.SetFaultHook(func(r storetest.Request) (none storetest.Fault) {
				if r.Op == storetest.OpRead {
					once.Do(func() { b.Put(r.Key, "new\n") })
				}
				return none
			})
			w.wantFailure(w.run("run", "-q", "--max-bad", "1", "--command", "cat {}", urls[1]), urls[1], "has changed since it was planned")
		})
	}
}

func TestBucket_CSVIsFetchedOnce(t *testing.T) {
	w, s3 := newS3Env(t)
	const lines = 1 << 20
	objects, content := 2, "n,text\n"+strings.Repeat("1,"+strings.Repeat("x", 61)+"\n", lines)
	if os.Getenv("BUCKET_TESTS") == "full" {
		objects = 16
	}
	for i := range objects {
		s3.put(fmt.Sprint(i, ".csv"), content)
	}
	w.wantSuccess(w.runQuery("SELECT sum(n) AS n FROM input", "--slots", "2", "--speculate=false", "s3://lake"), fmt.Sprintf("n\n%d\n", objects*lines))
	requests, bytes := s3.takeCounts("")
	share := float64(bytes) / float64(objects*len(content))
	if t.Logf("%d requests, %.3f of the bytes", requests, share); requests > 300*objects/16 || share > 1.2 {
		t.Fail()
	}
}

func TestObject_IsNotRefetchedForEachBatch(t *testing.T) {
	w, s3 := newS3Env(t)
	content := gzipUncompressed(strings.Repeat(strings.Repeat("x", 9999)+"\n", 20))
	s3.put("a.txt.gz", content)
	w.wantSuccess(w.run("run", "-q", "--slots", "1", "--each-line", "--batch", "1", "--command", "true {#}", "s3://lake/a.txt.gz"), "")
	if _, bytes := s3.takeCounts(""); bytes > 4*len(content) {
		t.Errorf("20 batches have fetched %d bytes of %d", bytes, len(content))
	}
}

func TestBucket_FetchesSmallObjectsConcurrently(t *testing.T) {
	t.Parallel()
	sizes := []int{2000}
	if os.Getenv("BUCKET_TESTS") == "full" {
		sizes = []int{10_000, 100_000}
	}
	for _, objects := range sizes {
		t.Run(fmt.Sprint(objects), func(t *testing.T) {
			w, s3 := newS3Env(t)
			for i := range objects {
				s3.put(fmt.Sprintf("logs/%d/%d.json", i/5000, i), fmt.Sprintf("{\"n\": %d}\n", i))
			}
			const afterPlanning, atOnce = 200, 48 // fewer than the job may send, because requests can overtake each other
			var arrived atomic.Int64
			enough := make(chan struct{})
			// Block the requests until enough of them run at once. If the job read the objects one by one, it
			// would hang.
			s3.intercept(func(_ string, r *http.Request) int {
				if n := arrived.Add(1); n == afterPlanning+atOnce {
					close(enough)
				} else if n > afterPlanning {
					select {
					case <-enough:
					case <-r.Context().Done():
					}
				}
				return 0
			})
			w.wantSuccess(w.runQuery("SELECT count(*) AS n, sum(n) AS sum FROM input", "--slots", "2", "--speculate=false", "s3://lake/logs/**/*.json"), fmt.Sprintf("n,sum\n%d,%d\n", objects, objects*(objects-1)/2))
			requests, _ := s3.takeCounts("")
			if t.Logf("%d requests", requests); requests > objects*11/10 {
				t.Fail()
			}
		})
	}
}

func TestObject_FilterPrunesPartitions(t *testing.T) {
	w, s3 := newS3Env(t)
	w.wantSuccess(w.run("run", "-q", "--sql", "SELECT 2 AS n", "-o", "n.parquet"), "")
	for _, country := range []string{"AT", "DE", "US"} {
		s3.put("t/country="+country+"/a.csv", "n\n2\n")
		s3.put("t/country="+country+"/a.parquet", w.read("n.parquet"))
		s3.put("own/country="+country+"/a.csv", "country\nDE\n")
		s3.put("other/country="+country+"/a.json", `{"`+country+`": 1}`)
	}
	for _, ext := range []string{"csv", "parquet"} {
		w.wantSuccess(w.runQuery("FROM 's3://lake/t/*/*."+ext+"' WHERE country = 'DE' AND n > 0"), "n,country\n2,DE\n")
		if requests, _ := s3.takeCounts("=AT"); requests > 0 {
			t.Errorf("%d requests to a %s file that is left out", requests, ext)
		}
	}
	// Neither query may skip an object. In the first query, the condition looks like a filter on partition
	// folders, but isn't. The second query needs a column that only the other objects have.
	w.wantSuccess(w.runQuery("SELECT count(*) AS n FROM input WHERE country = 'DE'", "s3://lake/own"), "n\n3\n")
	w.wantSuccess(w.runQuery("SELECT DE, US FROM input WHERE country = 'DE'", "s3://lake/other"), "DE,US\n1,\n")
}

func TestObject_MismatchWithSampleFailsJob(t *testing.T) {
	w, s3 := newS3Env(t)
	table := "a,b\n" + strings.Repeat("1,0\n", 20)
	for i, c := range []struct{ ext, usual, odd, said, united string }{
		{"csv", table, "b,a\n0,7\n", `has the columns ["b" "a"]`, "a\n7\n"},
		{"csv.gz", gzipUncompressed(table), gzipUncompressed("7,0\n"), `has the columns ["7" "0"]`, ""},
		{"csv", table, gzipUncompressed("a,b\n7,0\n"), "its compression is gzip", "a\n7\n"},
		{"csv", table, "a\x00,\x00b\x00\n\x00", "has NUL bytes", ""},
		{"csv", table, "\xff\xfea\x00,\x00b\x00\n\x007\x00,\x000\x00\n\x00", "is UTF-16", "a\n7\n"},
		{"csv", table[4:], "a,b\n7,0\n", "begins with a header", ""},
		{"json", strings.Repeat("{\"a\": 1}\n", 3), "[\n{\"a\": 7}\n]", "is a JSON document", "a\n7\n"},
	} {
		for n := range 130 {
			s3.put(fmt.Sprintf("%d/%03d.%s", i, n, c.ext), c.usual)
		}
		s3.put(fmt.Sprintf("%d/001.%s", i, c.ext), c.odd)
		const query = "SELECT max(a) AS a FROM input"
		w.wantFailure(w.runQuery(query, "--max-bad", "100", fmt.Sprint("s3://lake/", i)), "001."+c.ext+": "+c.said)
		if c.united != "" {
			w.wantSuccess(w.runQuery(query, "--union-by-name", fmt.Sprint("s3://lake/", i)), c.united)
		}
	}
}

func TestObject_DeniedOrChangedReadFailsJob(t *testing.T) {
	w, s3 := newS3Env(t)
	w.wantSuccess(w.run("run", "-q", "--sql", "SELECT hash(range) AS n FROM range(1200000)", "-o", "n.arrow"), "")
	table := "n\n" + strings.Repeat(strings.Repeat("x", 999)+"\n", 10_000)
	s3.put("a.csv", table)
	s3.put("a.csv.gz", gzipUncompressed(table))
	s3.put("a.arrow", w.read("n.arrow"))
	s3.intercept(func(_ string, r *http.Request) int {
		const denied = 9_000_000 // the offset of a byte beyond the sample and the first block
		var from, last int
		if _, _ = fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-%d", &from, &last); from <= denied && denied <= last {
			return http.StatusForbidden
		}
		return 0
	})
	for _, job := range [][]string{
		{"--sql", "SELECT max(n) FROM read_csv('s3://lake/a.csv.gz', ignore_errors = true)"},
		{"--sql", "SELECT max(n) FROM 's3://lake/a.arrow'"},
		{"--command", "wc -l", "s3://lake/a.csv"},
		{"--command", "wc -l {}", "s3://lake/a.csv"},
	} {
		w.wantFailure(w.run(slices.Concat([]string{"run", "-q", "--max-bad", "100000"}, job)...), "s3://lake/a.", "denied")
	}
	s3.intercept(func(key string, r *http.Request) int {
		if r.Method == http.MethodGet { // change the object after planning, when the batch reads it
			s3.put(key, table+"y\n")
		}
		return 0
	})
	w.wantFailure(w.runQuery("SELECT count(*) FROM input", "--format", "lines", "--max-bad", "100000", "s3://lake/a.csv"), "s3://lake/a.csv has changed since it was planned")
}

func TestObject_JoinPrunesPartitions(t *testing.T) {
	w, s3 := newS3Env(t)
	s3.put("a.csv", "k\n1\n2\n")
	s3.put("t/day=1/a.csv", "k\n1\n")
	s3.put("t/day=2/a.csv", "k\n2\n")
	w.wantSuccess(w.runQuery("FROM input JOIN 's3://lake/t' t USING (k) WHERE t.day = 2", "s3://lake/a.csv"), "k,day\n2,2\n")
	if requests, _ := s3.takeCounts("day=1"); requests > 0 {
		t.Errorf("%d requests to a file that is left out", requests)
	}
	// If the first day's file were skipped, its key would seem to have no match in the join.
	w.wantSuccess(w.runQuery("FROM input LEFT JOIN 's3://lake/t' t USING (k) WHERE t.day IS DISTINCT FROM 1", "s3://lake/a.csv"), "k,day\n2,2\n")
}

func TestObject_LaterStagePrunesPartitions(t *testing.T) {
	w, s3 := newS3Env(t)
	w.write("a.csv", "k\n1\n2\n")
	s3.put("t/day=1/a.csv", "k\n1\n")
	s3.put("t/day=2/a.csv", "k\n2\n2\n2\n")
	for _, c := range []struct {
		first, second, sum string
		needsAll           bool
	}{
		{"FROM input", "input JOIN t USING (k) WHERE day = 2", "6", false},
		{"FROM input", "a JOIN t USING (k) WHERE t.day = 2", "6", false},
		{"FROM input", "a LEFT JOIN t USING (k) WHERE day IS DISTINCT FROM 1", "6", true},
		{"FROM input JOIN t USING (k) WHERE day = 2", "t ANTI JOIN input USING (k)", "1", true},
	} {
		w.write("job.yaml", fmt.Sprintf("source: {files: [a.csv]}\ntables: {t: 's3://lake/t'}\nstages: [{name: a, sql: %q}, {sql: %q}]\n",
			c.first, "SELECT sum(k) AS n FROM "+c.second))
		w.wantSuccess(w.run("run", "-q", "--output-format", "csv", "job.yaml"), "n\n"+c.sum+"\n")
		if requests, _ := s3.takeCounts("day=1"); requests > 0 != c.needsAll {
			t.Errorf("%s: %d requests for the first day", c.second, requests)
		}
	}
}

func TestObject_BadParquetRowCausesFewRefetches(t *testing.T) {
	w, s3 := newS3Env(t)
	w.wantSuccess(w.run("run", "-q", "--sql", "SELECT if(range = 30000, 'bad', '1') AS n, md5(range::VARCHAR) AS rest FROM range(50000)", "-o", "n.parquet"), "")
	content := w.read("n.parquet")
	s3.put("n.parquet", content)
	got := w.runQuery("SELECT sum(n::INTEGER) AS n FROM input WHERE rest <> ''", "--max-bad", "1", "--slots", "1", "s3://lake/n.parquet")
	if _, bytes := s3.takeCounts(""); got.stdout != "n\n49999\n" || bytes > len(content)*5/2 {
		t.Errorf("%d bytes of %d were fetched: %+v", bytes, len(content), got)
	}
}

func TestBucket_WorkerWithoutAccessIsIneligible(t *testing.T) {
	w, s3 := newS3Env(t)
	s3.put("a.txt", "one\n")
	c := w.newCluster(0)
	c.startWorker("w1", "--data-root", "s3://lake?profile=absent")
	w.wantFailure(c.submitAndWait("--command", "cat", "s3://lake/a.txt"), "no eligible worker", "AWS configuration")
	c.startWorker("w2", "--data-root", "s3://lake")
	c.awaitWorkerReady("w2")
	w.wantSuccess(c.submitAndWait("--command", "cat", "s3://lake/a.txt"), "one\n")
}

func TestObject_DeniedReadStartsProgramOnlyOnce(t *testing.T) {
	w, s3 := newS3Env(t)
	s3.put("a.txt.gz", gzipUncompressed(strings.Repeat("x\n", 5<<20)))
	s3.intercept(func(_ string, r *http.Request) int {
		var from int
		if _, _ = fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-", &from); from > 5<<20 {
			return http.StatusForbidden
		}
		return 0
	})
	c := w.newCluster(0)
	c.startWorker("w1", "--data-root", "s3://lake")
	c.startWorker("w2", "--data-root", "s3://lake")
	c.awaitWorkerReady("w1")
	c.awaitWorkerReady("w2")
	w.wantFailure(c.submitAndWait("--retries", "0", "--shell", "--command", "echo >> "+strconv.Quote(w.path("starts"))+"; wc -l", "s3://lake/a.txt.gz"), "denied")
	if starts := len(w.read("starts")); starts != 1 {
		t.Errorf("the program has started %d times", starts)
	}
}
