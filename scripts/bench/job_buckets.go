package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/tests/differential/tpc"
	"github.com/millrace/millrace/internal/tests/storetest"
	_ "github.com/millrace/millrace/worker/drivers/buckets" // for bucket.Open
)

const (
	// bucketLatency is added to each request.
	bucketLatency    = 20 * time.Millisecond
	smallObjectCount = 10_000
	// wideTableRowGroupRows is the number of rows in a row group of 30 columns. 32 such groups take 200 MB.
	wideTableRowGroupRows = 26_624

	threeOfThirtyColumnsSQL = `SELECT max(c0) AS a, sum(c10 % 100) AS b, sum(c20 % 100) AS c FROM input WHERE c0 % 2 = 0`
)

// measureBucketQueries runs queries over objects in MinIO, and compares Millrace's speed with DuckDB and its extension
// httpfs.
func (b *bench) measureBucketQueries() error {
	load, err := tpc.LoadExtensionSQL("httpfs")
	if err != nil {
		return err
	}

	server, err := storetest.StartServer("s3")
	if err != nil {
		return err
	}
	defer server.Close()
	proxy := startLatencyProxy(server.Endpoint(), func(*http.Request) time.Duration { return bucketLatency })
	defer proxy.Close()

	// Both programs find the proxy and the credentials in the environment that they inherit.
	for _, pair := range slices.Concat(server.Env(), []string{"AWS_ENDPOINT_URL=" + proxy.URL, "AWS_REGION=us-east-1"}) {
		name, value, _ := strings.Cut(pair, "=")
		os.Setenv(name, value)
	}
	setup := fmt.Sprintf("%s; SET threads = %d; SET s3_endpoint = '%s'; SET s3_use_ssl = false; SET s3_url_style = 'path'",
		load, runtime.GOMAXPROCS(0), proxy.Listener.Addr())
	programsFor := func(q comparedQuery) []comparedProgram {
		return []comparedProgram{{name: "Millrace", command: q.millraceCommand}, {name: "DuckDB", targetSpeedup: 2, command: func(b *bench, files string) *exec.Cmd {
			return b.duckDBCommand(setup, q.duckDBSQL(files))
		}}}
	}
	objects := func(b *bench) (string, error) {
		return b.ensureRandomFiles("objects", b.scaledCount(smallObjectCount), "jsonl", writeSmallJSONFile)
	}
	fmt.Println(comparisonHeader)
	return errors.Join(
		b.runComparison(comparison{"Parquet", "3 of 30 columns, of 200 MB in 4 objects", withUploadToBucket((*bench).ensureWideParquet),
			programsFor(comparedQuery{sql: threeOfThirtyColumnsSQL, inputFormat: "parquet"})}),
		b.runComparison(comparison{"JSON", "count by a field in 10,000 objects of 2 KB", withUploadToBucket(objects),
			programsFor(comparedQuery{sql: countByKindSQL, inputFormat: "ndjson"})}))
}

// startLatencyProxy starts a proxy that delays each request by its latency.
func startLatencyProxy(endpoint string, latency func(*http.Request) time.Duration) *httptest.Server {
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: location.Parse(endpoint).Bucket})
	forward.Transport = &http.Transport{DisableCompression: true, MaxIdleConnsPerHost: 4 * bucket.DefaultConcurrency}
	return httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(latency(r))
		forward.ServeHTTP(w, r)
	}))
}

// ensureWideParquet generates 4 files, each with 8 row groups of 30 columns.
func (b *bench) ensureWideParquet() (string, error) {
	return b.ensureScaledInput("wideparquet", func(folder string) (err error) {
		rows := b.scaledCount(wideTableRowGroupRows)
		columns := "c0"
		for c := 1; c < 30; c++ {
			columns += fmt.Sprintf(", hash(c0, %d) AS c%[1]d", c)
		}
		for f := 0; f < 4 && err == nil; f++ {
			query := fmt.Sprintf("SELECT %s FROM range(%d, %d) r(c0)", columns, 8*rows*f, 8*rows*(f+1))
			err = b.exportQueryToFile(query, filepath.Join(folder, fmt.Sprint(f, ".parquet")), fmt.Sprintf("(ROW_GROUP_SIZE %d)", rows))
		}
		return err
	})
}

// withUploadToBucket returns a generator that calls generate, and copies the resulting folder into the server's bucket.
func withUploadToBucket(generate func(*bench) (string, error)) func(*bench) (string, error) {
	return func(b *bench) (string, error) {
		folder, err := generate(b)
		if err != nil {
			return "", err
		}

		to := location.Parse("s3://bucket/" + filepath.Base(folder))
		client, err := bucket.Open(to, bucket.Settings{})
		if err != nil {
			return "", err
		}

		var copies errgroup.Group
		copies.SetLimit(bucket.DefaultConcurrency)
		entries, err := os.ReadDir(folder)
		for _, entry := range entries {
			copies.Go(func() error {
				file, err := os.Open(filepath.Join(folder, entry.Name()))
				if err != nil {
					return err
				}
				defer file.Close()
				return client.Create(context.Background(), to.Key+"/"+entry.Name(), file)
			})
		}
		return to.String(), errors.Join(err, copies.Wait())
	}
}
