package millracetest_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

// planningLeaseCounter receives a cluster's log, and counts the planning leases in it.
type planningLeaseCounter struct{ atomic.Int64 }

func (c *planningLeaseCounter) Write(line []byte) (int, error) {
	if text := string(line); strings.Contains(text, "lease granted") && strings.Contains(text, " stage=0 ") {
		c.Add(1)
	}
	return len(line), nil
}

// The jobs are written as a service would write them, mostly without a format.
func TestSubmit_PlansJobsThatDifferOnlyInTextOnce(t *testing.T) {
	type order struct {
		Cents int `json:"cents"`
	}
	double := worker.Map("double", func(_ context.Context, o order, emit func(string)) error {
		emit(fmt.Sprint(2 * o.Cents))
		return nil
	})
	var leases planningLeaseCounter
	logger := slog.New(slog.NewTextHandler(&leases, &slog.HandlerOptions{Level: slog.LevelDebug}))
	cluster := startCluster(t, millracetest.Config{Logger: logger}, worker.Map("shout", shout), double)

	for _, c := range []struct {
		function       string
		format         pb.Format
		resultByRecord map[string]string
	}{
		{"shout", pb.Format_FORMAT_UNSPECIFIED, map[string]string{"mill": "MILL", "/data/{a": "/DATA/{A", "é,b": "É,B"}},
		{"shout", pb.Format_FORMAT_LINES, map[string]string{"mill": "MILL", `{"a": 1}`: `{"A": 1}`, "[1,": "[1,"}},
		{"double", pb.Format_FORMAT_UNSPECIFIED, map[string]string{`{"cents": 2}`: "4", `{"id": "a", "cents": 30}`: "60", "{}": "0"}},
	} {
		leases.Store(0)
		for record, want := range c.resultByRecord {
			job, err := cluster.Client.Submit(t.Context(), &pb.JobSpec{
				Name:   fmt.Sprint("order-", len(record)),
				Source: &pb.Source{Records: []string{record}, Format: c.format},
				Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: c.function}}},
			}, "")
			if err != nil {
				t.Fatal(err)
			}
			result, err := cluster.Client.Result(t.Context(), job.GetId())
			if err != nil {
				t.Fatal(err)
			}
			got, err := io.ReadAll(result)
			result.Close()
			if string(got) != want+"\n" || err != nil {
				t.Errorf("%s of %s: got %q, %v, want %q", c.function, record, got, err, want)
			}
		}
		// The worker's first heartbeat changes what is known about it, which may empty the cache once.
		if n := leases.Load(); n < 1 || n > 2 {
			t.Errorf("%s over %v: got %d planning leases for three jobs, want 1 or 2", c.function, c.format, n)
		}
	}
}
