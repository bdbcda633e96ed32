//go:build unix

package differential

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// startCountingBucket starts an S3 server, and returns a bucket's URL. It counts the reads that start inside an object.
func startCountingBucket(t *testing.T, innerReads *atomic.Int64) string {
	server := storetest.NewServer(t, "s3")
	t.Cleanup(func() { server.Close() })
	for _, variable := range server.Env() {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}

	bucket, address, _ := strings.Cut(server.URL(), "http://")
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: address})
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if bytes := r.Header.Get("Range"); bytes != "" && !strings.HasPrefix(bytes, "bytes=0-") {
			innerReads.Add(1)
		}
		forward.ServeHTTP(w, r)
	}))
	t.Cleanup(proxy.Close)
	return bucket + proxy.URL
}

// A join and a sort exchange their rows through an S3 bucket, between two workers.
func TestShuffle_JoinsAndSortsThroughBucket(t *testing.T) {
	longtest.SkipCostly(t)

	const partitions = 3
	var innerReads atomic.Int64
	cluster := newWorkerKillingCluster(t, 2, "--store", startCountingBucket(t, &innerReads))
	c := newJobChecker(t, func(ctx context.Context, _ int, file []byte) (*clientResult, error) {
		return runJob(ctx, cluster.Client, file, func(*pb.Job) {})
	})

	for name, step := range map[string]Step{
		"join": newSQLStep("SELECT a.id, word, b.h FROM input a FULL JOIN input b USING (word)", LosesOrder),
		"sort": newSQLStep("SELECT * FROM input ORDER BY word, h, id", SortsRows),
	} {
		t.Run(name, func(t *testing.T) {
			o := &duckDBOracle{c.db, t.Context(), cluster.MakeFolder(name)}
			if err := errors.Join(o.generateLargeInput("csv", 2), o.applyStep(step)); err != nil {
				t.Fatal(err)
			}
			job := &RandomJob{
				Dialect: FileDialect{Format: "csv", PathStyle: "folder", LineEnding: "\n"}, Sink: Sink{Format: "arrow"},
				Steps: []Step{step}, ShufflePartitions: partitions, BatchOptions: map[string]int{"batches": 2},
			}

			innerReads.Store(0)
			if err := c.runAndCompare(job, o); err != nil {
				t.Error(err)
			}

			if n := innerReads.Load(); n < partitions-1 {
				t.Errorf("only %d reads start inside an object, so the partitions were not read from the bucket", n)
			}
		})
	}
}
