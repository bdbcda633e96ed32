//go:build unix

package combos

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

// startBucket starts an S3 server, and returns a bucket's URL. It counts the reads that start inside an object.
func startBucket(t *testing.T, innerReads *atomic.Int64) string {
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
func TestExchangesThroughABucket(t *testing.T) {
	if !longtest.Full() {
		t.Skip("SKIPPED: fleets of processes run in make long")
	}
	const partitions = 3
	var innerReads atomic.Int64
	f := newFleet(t, 2, "--store", startBucket(t, &innerReads))
	c := newChecker(t, func(ctx context.Context, _ int, file []byte) (*output, error) {
		return run(ctx, f.Client, file, func(*pb.Job) {})
	})
	for name, step := range map[string]Step{
		"join": sql("SELECT a.id, word, b.h FROM input a FULL JOIN input b USING (word)", Loses),
		"sort": sql("SELECT * FROM input ORDER BY word, h, id", Sets),
	} {
		t.Run(name, func(t *testing.T) {
			o := &oracle{c.db, t.Context(), f.Folder(name)}
			if err := errors.Join(o.makeLarge("csv", 2), o.apply(step)); err != nil {
				t.Fatal(err)
			}
			job := &Job{
				Dialect: Dialect{Format: "csv", Named: "folder", Ends: "\n"}, Sink: Sink{Format: "arrow"},
				Steps: []Step{step}, Partitions: partitions, Cut: map[string]int{"batches": 2},
			}
			innerReads.Store(0)
			if err := c.judge(job, o); err != nil {
				t.Error(err)
			}
			if n := innerReads.Load(); n < partitions-1 {
				t.Errorf("only %d reads start inside an object, so the partitions were not read from the bucket", n)
			}
		})
	}
}
