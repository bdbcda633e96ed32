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
	"github.com/millrace/millrace/internal/tests/combos/tpc"
	"github.com/millrace/millrace/internal/tests/storetest"
)

const (
	// bucketLatency is added to each request.
	bucketLatency = 20 * time.Millisecond
	smallObjects  = 10_000
	// wideGroupRows is the number of rows in a row group of 30 columns. 32 such groups take 200 MB.
	wideGroupRows = 26_624

	threeOfThirty = `SELECT max(c0) AS a, sum(c10 % 100) AS b, sum(c20 % 100) AS c FROM input WHERE c0 % 2 = 0`
)

// buckets runs queries over objects in MinIO, and compares Millrace's speed with DuckDB and its extension httpfs.
func (b *bench) buckets() error {
	load, err := tpc.Load("httpfs")
	if err != nil {
		return err
	}
	server, err := storetest.StartServer("s3")
	if err != nil {
		return err
	}
	defer server.Close()
	proxy := delayed(server.Endpoint())
	defer proxy.Close()
	for _, pair := range slices.Concat(server.Env(), []string{"AWS_ENDPOINT_URL=" + proxy.URL, "AWS_REGION=us-east-1"}) {
		name, value, _ := strings.Cut(pair, "=")
		os.Setenv(name, value)
	}
	setup := fmt.Sprintf("%s; SET threads = %d; SET s3_endpoint = '%s'; SET s3_use_ssl = false; SET s3_url_style = 'path'", load, runtime.GOMAXPROCS(0), proxy.Listener.Addr())
	by := func(q query) []contender {
		return []contender{{name: "Millrace", command: q.millrace}, {name: "DuckDB", wanted: 2, command: func(b *bench, files string) *exec.Cmd {
			return b.duckdb(setup, q.over(files))
		}}}
	}
	objects := func(b *bench) (string, error) {
		return b.randomFiles("objects", b.scaled(smallObjects), "jsonl", smallJSON)
	}
	fmt.Println(comparisonHeader)
	return errors.Join(
		b.compare(comparison{"Parquet", "3 of 30 columns, of 200 MB in 4 objects", uploaded((*bench).wideParquet), by(query{sql: threeOfThirty, reader: "parquet"})}),
		b.compare(comparison{"JSON", "count by a field in 10,000 objects of 2 KB", uploaded(objects), by(query{sql: byKind, reader: "ndjson"})}))
}

// delayed starts a proxy that adds bucketLatency to each request.
func delayed(endpoint string) *httptest.Server {
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: location.Of(endpoint).Bucket})
	forward.Transport = &http.Transport{DisableCompression: true, MaxIdleConnsPerHost: 4 * bucket.Requests}
	return httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(bucketLatency)
		forward.ServeHTTP(w, r)
	}))
}

// wideParquet generates 4 files, each with 8 row groups of 30 columns.
func (b *bench) wideParquet() (string, error) {
	return b.sized("wideparquet", func(folder string) (err error) {
		rows := b.scaled(wideGroupRows)
		columns := "c0"
		for c := 1; c < 30; c++ {
			columns += fmt.Sprintf(", hash(c0, %d) AS c%[1]d", c)
		}
		for f := 0; f < 4 && err == nil; f++ {
			query := fmt.Sprintf("SELECT %s FROM range(%d, %d) r(c0)", columns, 8*rows*f, 8*rows*(f+1))
			err = b.copy(query, filepath.Join(folder, fmt.Sprint(f, ".parquet")), fmt.Sprintf("(ROW_GROUP_SIZE %d)", rows))
		}
		return err
	})
}

// uploaded returns a generator that calls generate, and copies the resulting folder into the server's bucket.
func uploaded(generate func(*bench) (string, error)) func(*bench) (string, error) {
	return func(b *bench) (string, error) {
		folder, err := generate(b)
		if err != nil {
			return "", err
		}
		to := location.Of("s3://bucket/" + filepath.Base(folder))
		client, err := bucket.Open(to, bucket.Settings{})
		if err != nil {
			return "", err
		}
		var copies errgroup.Group
		copies.SetLimit(bucket.Requests)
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
