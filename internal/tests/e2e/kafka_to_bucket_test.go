//go:build unix

package e2e

import (
	"context"
	"fmt"
	"net/http"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// numbersToParquet is a job file. The test needs a file because the option `every` has no command-line flag.
const numbersToParquet = `
source: {kafka: {brokers: ['%s'], topics: [numbers]}}
follow: {}
stages: [{sql: FROM input}]
sink: {format: parquet, files: {folder: '%s', partition_by: [key], every: 1s}}
`

// readNumbers is a script that reads a folder with DuckDB, pyarrow and Polars. For each of them, it prints how
// many rows, IDs and keys it finds.
const readNumbers = `
import sys, duckdb, polars as pl, pyarrow.parquet as pq
folder = sys.argv[1]
for rows in duckdb.sql(f"FROM '{folder}/**/*.parquet'").pl(), pl.from_arrow(pq.read_table(folder)), pl.read_parquet(folder):
    print(len(rows), rows["id"].n_unique(), rows["key"].n_unique())
`

// One worker dies after it has staged a file. The next worker dies after it has moved one of an epoch's files into
// place. Then the coordinator dies during a commit.
func TestKafka_WritesParquetToBucketDespiteKills(t *testing.T) {
	needSQL(t)
	broker := parallelWithKafka(t)
	w, b := newLongEnv(t, nil), storetest.NewBucket(t, "s3")
	if exec.Command("python3", "-c", "import duckdb, polars, pyarrow").Run() != nil {
		t.Skip("SKIPPED: Python lacks duckdb, polars or pyarrow")
	}
	w.extraEnv = append(w.extraEnv, b.Env()...)
	c := w.newCluster(0)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	produced := make(chan int, 1)
	go func() { produced <- produceNumbers(ctx, t, broker) }()
	w.write("job.yaml", fmt.Sprintf(numbersToParquet, broker, b.URL("lake/clicks")))
	id := c.submitAsync("job.yaml")

	for i, at := range []string{"-2-staged-", "/key=k3/", "-staged-"} {
		own, name := storetest.NewProxy(t, b.Server.Endpoint()), fmt.Sprint("w", i)
		victims := make(chan *process, 1)
		var struck, dead atomic.Bool
		own.SetFaultHook(func(r storetest.Request) storetest.Fault {
			if r.HTTP.Method != http.MethodPut || !strings.Contains(r.HTTP.URL.Path, at) || struck.Swap(true) {
				return storetest.Fault{}
			}
			return storetest.Fault{OnResponse: func(*http.Response) { (<-victims).kill(); dead.Store(true) }, DropResponse: true}
		})
		victim := c.startRestrictedWorker(millraceBinary, name, "--allow-connect", "*", "--data-root", b.URL("lake")+"?endpoint="+own.Endpoint)
		if i == 2 {
			victim = c.coordinator
		}
		victims <- victim
		c.eventually("a process is killed at "+at, dead.Load)
	}
	c.coordinator = c.startCoordinator(c.serverAddress(), c.gossipAddress())
	stop()
	n := <-produced
	c.eventually("all records are written", func() bool {
		return w.run("run", "-q", "SELECT count(DISTINCT id) AS n FROM input", b.URL("lake/clicks")).stdout == fmt.Sprintf("n\n%d\n", n)
	})
	c.run("cancel", id)
	w.wantSuccess(w.run("run", "-q", "--until=now", "FROM input", "kafka://"+broker+"/numbers",
		"-o", b.URL("lake/alone"), "--output-format", "parquet", "--partition-by", "key"), "")

	for _, folder := range []string{"lake/clicks", "lake/alone"} {
		for _, key := range b.Keys(folder) {
			w.write(key, b.Get(key))
		}
		got, err := exec.Command("python3", "-c", readNumbers, w.path(folder)).CombinedOutput()
		if want := strings.Repeat(fmt.Sprintln(n, n, 7), 3); string(got) != want {
			t.Errorf("%s: got\n%swant\n%s%v", folder, got, want, err)
		}
	}
}
