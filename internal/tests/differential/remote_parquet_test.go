package differential

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// bucketTestSize returns full under `make buckets`, and defaultSize otherwise.
func bucketTestSize(defaultSize, full int) int {
	if os.Getenv("BUCKET_TESTS") == "full" {
		return full
	}
	return defaultSize
}

// The random jobs over Parquet give the same results from a bucket.
func TestBucketParquet_RandomJobsMatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	useDiskBackedS3(t)
	c, f := newJobChecker(t, newEmbeddedRunner(t)), &failureCollector{T: t, dir: t.TempDir(), seedsBySignature: map[string][]uint64{}}
	c.readsFromBucket = true
	for seed, left := *firstSeed, cmp.Or(*seedCount, bucketTestSize(10, 300)); left > 0; seed++ {
		if job, _ := newJobWithoutSteps(seed); job.Dialect.Format == "parquet" {
			f.checkSeed(c, seed)
			left--
		}
	}
	f.logFailureGroups()
}

// remoteParquetFixture is a folder of Parquet files. Jobs read them through a proxy, and DuckDB reads them from the
// disk.
type remoteParquetFixture struct {
	*testing.T
	proxy  *storetest.Proxy
	oracle *duckDBOracle
	runJob runJobFunc
	// Settings for the next job. filePattern matches the files of both its input and its table `other`.
	filePattern  string
	batchOptions map[string]int
}

func newRemoteParquetFixture(t *testing.T) *remoteParquetFixture {
	longtest.Skip(t)
	c, web := newJobChecker(t, newEmbeddedRunner(t)), storetest.NewProxy(t, diskS3Endpoint())
	fixture := &remoteParquetFixture{T: t, proxy: web, oracle: &duckDBOracle{c.db, t.Context(), t.TempDir()}, runJob: c.runJob}
	fixture.queryScalar("SET TimeZone = 'Asia/Kolkata'")
	return fixture
}

// uploadToBucket copies the files to a bucket, from which jobs then read them.
func (f *remoteParquetFixture) uploadToBucket(scheme string) {
	b := storetest.NewBucket(f.T, scheme)
	b.Setenv()
	paths, _ := filepath.Glob(filepath.Join(f.oracle.jobDir, "*"))
	for _, path := range paths {
		b.PutFile(filepath.Base(path), path)
	}
	f.proxy, f.filePattern = b.Proxy, b.URL("*.parquet")
}

var isReadRequest = storetest.MatchOps(storetest.OpRead)

// queryScalar runs a query in DuckDB, and returns the first value of the result. In the query, $ stands for the folder
// of the Parquet files.
func (f *remoteParquetFixture) queryScalar(format string, args ...any) string {
	f.Helper()
	rows, err := f.oracle.db.Rows(f.Context(), strings.ReplaceAll(fmt.Sprintf(format, args...), "$", f.oracle.jobDir))
	if err != nil {
		f.Fatal(err)
	}
	if len(rows) == 0 {
		return ""
	}
	return rows[0][0]
}

// loadOracleTables creates the jobs' tables in DuckDB. It copies the data into DuckDB, so that the statistics in the
// Parquet files can't affect the expected results.
func (f *remoteParquetFixture) loadOracleTables(columns string) {
	f.queryScalar("CREATE OR REPLACE TABLE input AS SELECT %s FROM read_parquet('$/*.parquet', union_by_name = true)", columns)
	f.queryScalar("CREATE OR REPLACE VIEW other AS FROM input")
}

// columnChunkBytes returns the total compressed size of the Parquet column chunks whose metadata meets an SQL
// condition.
func (f *remoteParquetFixture) columnChunkBytes(condition string) int64 {
	n, _ := strconv.ParseInt(f.queryScalar("SELECT sum(total_compressed_size)::BIGINT FROM parquet_metadata('$/*.parquet') WHERE %s", condition), 10, 64)
	return n
}

// compareAndCountTraffic runs a query whose result is one number, and compares the job's result with DuckDB's. It
// returns how many requests the job has made to the bucket, and how many bytes they transferred.
func (f *remoteParquetFixture) compareAndCountTraffic(query string) (requests, bytes int64) {
	f.Helper()
	query = "SELECT coalesce(#1, 0)::VARCHAR AS line FROM (" + query + ")"
	job := map[string]any{
		"source": map[string]any{"files": []string{f.filePattern}}, "tables": map[string]string{"other": f.filePattern},
		"time_zone": "Asia/Kolkata",
		"stages":    newSQLStep(query, PreservesOrder).Stages, "retries": 0, "sink": map[string]string{"format": "lines"},
	}
	if f.batchOptions != nil {
		job["batch"] = f.batchOptions
	}
	file, _ := json.Marshal(job)

	out, err := f.runJob(f.Context(), 2, file)
	if err != nil {
		f.Fatalf("%s: %v", file, err)
	}

	if got, want := strings.Trim(string(out.data), "[ \n]"), f.queryScalar("%s", query); got != want {
		f.Errorf("%s with the batch %v: got %s, want %s", query, f.batchOptions, got, want)
	}
	defer f.proxy.ResetRequests()
	return int64(len(f.proxy.Requests(storetest.OpRead))), f.proxy.BytesRead()
}

// A query over Parquet files in a bucket downloads little more than the columns and row groups that it needs, and
// sends its requests concurrently.
func TestBucketParquet_FetchesOnlyNeededChunks(t *testing.T) {
	const files, groupsPerFile, allColumns, usedColumns = 4, 8, 30, 3
	fixture := newRemoteParquetFixture(t)
	rowsPerGroup := bucketTestSize(6144, 32768)
	rowsPerFile := groupsPerFile * rowsPerGroup

	// The column c0 numbers the rows. The other columns contain hashes, so all columns have about the same size.
	hashColumns := ""
	for c := 1; c < allColumns; c++ {
		hashColumns += fmt.Sprintf(", hash(c0, %d) AS c%[1]d", c)
	}
	for f := range files {
		fixture.queryScalar("COPY (SELECT c0 %s FROM range(%d, %d) r(c0)) TO '$/%d.parquet' (ROW_GROUP_SIZE %d, COMPRESSION uncompressed, DICTIONARY_SIZE_LIMIT 0)",
			hashColumns, f*rowsPerFile, (f+1)*rowsPerFile, f, rowsPerGroup)
	}
	fixture.loadOracleTables("c0, c10, c20")
	fixture.uploadToBucket("s3")
	usedBytes := fixture.columnChunkBytes("column_id IN (0, 10, 20)")
	usedBytesPerGroup := usedBytes / files / groupsPerFile

	// Let the reads of the Parquet footers pass. Then hold back all responses until enough requests are waiting at
	// once, so that the query can finish only if it reads concurrently.
	const concurrentRequests = 16
	var reads atomic.Int64
	fixture.proxy.BlockUntilConcurrent(concurrentRequests, func(r storetest.Request) bool {
		return isReadRequest(r) && reads.Add(1) > files
	})
	const scan = "SELECT sum(hash(c0, c10, c20)) FROM input"
	requests, bytes := fixture.compareAndCountTraffic(scan)
	t.Logf("a scan of %d columns with %d bytes made %d requests for %d bytes", usedColumns, usedBytes, requests, bytes)
	const extraRequestsPerFile = 3 // for metadata such as the footer
	if limit := int64(files * (usedColumns*groupsPerFile + extraRequestsPerFile)); requests > limit {
		t.Errorf("the scan made %d requests, want at most %d: one for each used column in each row group, and %d more for each file",
			requests, limit, extraRequestsPerFile)
	}
	if limit := usedBytes * 11 / 10; bytes > limit {
		t.Errorf("the scan downloaded %d bytes, want at most %d: the size of the used columns plus 10%%", bytes, limit)
	}

	// The scan has cached the footers, so the following limits cover only column data.
	const join = "SELECT sum(hash(a.c10, b.c20)) FROM input a JOIN other b USING (c0)"
	const someGroup = 13
	for _, c := range []struct {
		name, query string
		batch       map[string]int
		maxBytes    int64
		because     string
	}{
		{
			name:     "a filter that matches one row group",
			query:    fmt.Sprintf("%s WHERE c0 BETWEEN %d AND %d", scan, someGroup*rowsPerGroup, (someGroup+1)*rowsPerGroup-1),
			maxBytes: 2 * usedBytesPerGroup, because: "the statistics rule out the other row groups",
		},
		{
			name: "a filter that matches nothing", query: scan + " WHERE c0 < 0",
			maxBytes: 0, because: "the statistics rule out every row group",
		},
		{
			name: "a count", query: "SELECT count(*) FROM input", batch: map[string]int{"batches": 13},
			maxBytes: 0, because: "the footers contain the number of rows",
		},
		{
			name: "a scan in many batches", query: scan, batch: map[string]int{"batches": 13},
			maxBytes: usedBytes * 3 / 2, because: "each batch needs only its own part of the files",
		},
		{
			name: "a join with a filter on one side", query: join + " WHERE a.c0 < 100", batch: map[string]int{"batches": 8},
			maxBytes: 2 * usedBytesPerGroup, because: "the filter limits both sides to the first row group",
		},
		{
			name: "a partitioned join", query: join, batch: map[string]int{"partitions": 3},
			maxBytes: usedBytes * 3 / 2, because: "each side needs to read two of the three used columns once",
		},
		{
			name:     "a join for which DuckDB reads all columns",
			query:    "SELECT sum(c10) FROM (SELECT DISTINCT 5 AS c0) JOIN input USING (c0) WHERE input.c0 < 9",
			maxBytes: (allColumns/usedColumns + 1) * usedBytesPerGroup, because: "the filter still limits the read to the first row group",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			fixture := *fixture // a copy, so that wrong results are reported in this subtest
			fixture.T, fixture.batchOptions = t, c.batch
			requests, bytes := fixture.compareAndCountTraffic(c.query)
			t.Logf("%s made %d requests for %d bytes", c.query, requests, bytes)
			if bytes > c.maxBytes {
				t.Errorf("the query downloaded %d bytes, want at most %d because %s", bytes, c.maxBytes, c.because)
			}
		})
	}
}

// The test runs a query repeatedly against a web server, and cuts off the response to a different request each
// time. The file has a dictionary with a Bloom filter, and nested columns.
func TestBucketParquet_SurvivesTruncatedResponses(t *testing.T) {
	fixture := newRemoteParquetFixture(t)
	path := filepath.Join(fixture.oracle.jobDir, "a.parquet")
	fixture.filePattern = fixture.proxy.Endpoint + path
	for _, codec := range []string{"uncompressed", "zstd"} {
		fixture.queryScalar(`COPY (SELECT n, 'k' || n %% 7 AS word, sha256(n::VARCHAR) AS gap, {a: [n, NULL], m: MAP {n: hash(n)}} AS nested, sha256(gap) AS rest
			FROM range(%d) r(n)) TO '$/a.parquet' (ROW_GROUP_SIZE 2048, COMPRESSION %s)`, 2048*bucketTestSize(2, 10), codec)
		fixture.loadOracleTables("*")

		// Truncate the first response, then the second, and so on, until the query makes too few requests to reach it.
		for cut := int64(1); ; cut++ {
			var reads atomic.Int64
			fixture.proxy.InjectOnce(func(r storetest.Request) bool { return isReadRequest(r) && reads.Add(1) == cut },
				storetest.Fault{TruncateBody: true, AfterBytes: 1000})
			// Change the file's time, so that the job sees a new version and can't use a cached footer.
			if err := os.Chtimes(path, time.Time{}, time.Unix(1e9+cut, 0)); err != nil {
				t.Fatal(err)
			}
			if requests, _ := fixture.compareAndCountTraffic("SELECT sum(hash(n, nested)) FROM input WHERE word = 'k3'"); requests < cut {
				if t.Logf("%s: %d requests were cut", codec, requests); requests < 5 {
					t.Error("the file needs too few")
				}
				break
			}
		}
	}
}

// prunableColumnExpressions are SQL expressions for columns whose values grow with the number v. That number runs from
// -12 to 11, with three values in each row group. If an entry has a second expression, the second file uses it. That
// file's column names are in upper case.
var prunableColumnExpressions = [][]string{
	{"v::TINYINT", "v * 1000000000000"},
	{"(2147483648 + v - 1)::UINTEGER"},
	{"(9223372036854775808 + v - 1)::UBIGINT"},
	{"(v / 4)::DECIMAL(4,2)", "(v / 4)::DECIMAL(12,3)"},
	{"(v * 1e20)::DECIMAL(30,2)"},
	{"(v / 10)::FLOAT"},
	{"if(v % 7 = 1, 'NaN'::DOUBLE, -v / 10)"},
	{"v::INTEGER", "v / 3"},
	{"if(v BETWEEN -7 AND -3 OR v = 7, NULL, v)"},
	{"if(v = 11, 'infinity', DATE '1970-01-01' + v::INTEGER)"},
	{"DATE '1970-01-01' + v::INTEGER", "make_timestamp(v * 3600000000)"},
	{"make_timestamp(v * 1000)::TIMESTAMP_MS"},
	{"make_timestamp_ns(v * 400)"},
	{"make_timestamptz(v * 3600000000)"},
	{"chr((97 + v * 4)::INTEGER) || 'é'"},
	{"repeat('x', 254) || (v + 112)"},
	{"v", "v::VARCHAR"},
	{"v > 1"},
	{"{x: v}"},
}

// Pruning row groups by their statistics loses no row, for random conditions.
func TestBucketParquet_RowGroupPruningLosesNoRows(t *testing.T) {
	const rows = 4 * 2048 // in each file
	fixture, r := newRemoteParquetFixture(t), rand.New(rand.NewPCG(*firstSeed, 0))
	for f, prefix := range []string{"c", "C"} {
		list := "n, sha256(n::VARCHAR) AS payload"
		for c, ways := range prunableColumnExpressions {
			list += fmt.Sprintf(", %s AS %s%d", ways[f%len(ways)], prefix, c)
		}
		fixture.queryScalar("COPY (SELECT %s FROM (SELECT n, n * 3 // 2048 - 12 AS v FROM range(%d, %d) r(n))) TO '$/%d.parquet' (ROW_GROUP_SIZE 2048)", list, f*rows, (f+1)*rows, f)
	}
	fixture.loadOracleTables("*")
	fixture.uploadToBucket("gs")

	randomPredicate := func(c int) string {
		name := fmt.Sprint("c", c%len(prunableColumnExpressions))
		if strings.HasPrefix(prunableColumnExpressions[c%len(prunableColumnExpressions)][0], "{") {
			name += ".x"
		}
		value := func() string {
			return duckdb.QuoteString(fixture.queryScalar("SELECT coalesce(%s::VARCHAR, '0') FROM input WHERE n = %d", name,
				r.IntN(2*rows)))
		}
		comparison := pickRandom(r, " = ", " < ", " <= ", " > ", " >= ") + value()
		return name + pickRandom(r, comparison, comparison, comparison, comparison, " IN ("+value()+", "+value()+")",
			" BETWEEN "+value()+" AND "+value(),
			pickRandom(r, " IS NULL", " IS NOT NULL", " <> "+value(), " IS DISTINCT FROM "+value()),
			pickRandom(r, "::VARCHAR COLLATE nocase"+comparison, "::VARCHAR LIKE "+value()+"[:1] || '%'"))
	}

	queries, pruned, all := cmp.Or(*seedCount, bucketTestSize(len(prunableColumnExpressions), 400)), 0,
		fixture.columnChunkBytes("column_id = 1")
	for c := range queries {
		condition := func() string {
			return randomPredicate(c) +
				pickRandom(r, "", "", "", " OR "+randomPredicate(c), pickRandom(r, " AND ", " OR ")+randomPredicate(r.Int()))
		}
		fixture.batchOptions = pickRandom(r, nil, nil, map[string]int{"batches": 5}, map[string]int{"partitions": 2})
		from := pickRandom(r, "input WHERE %[1]s", "input WHERE %[1]s", "input WHERE %[1]s", "input WHERE NOT (%[1]s)",
			"(FROM input WHERE %s UNION ALL FROM input WHERE %s)",
			"input WHERE (%s) AND n NOT IN (SELECT n + 3000 FROM other WHERE %s)",
			"(FROM input QUALIFY row_number() OVER (ORDER BY n) %% 5 = 0) WHERE %[1]s",
			"(SELECT n FROM input WHERE %s) LEFT JOIN input USING (n) WHERE %s")
		if _, bytes := fixture.compareAndCountTraffic("SELECT sum(hash(payload)) FROM " +
			fmt.Sprintf(from, condition(), condition())); bytes < all*3/4 {
			pruned++
		}
	}

	if t.Logf("%d of %d queries have left out row groups", pruned, queries); pruned < queries/5 {
		t.Error("that is too few")
	}
}
