package cli

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestCall_AppearsInMetricsAndWorkerList(t *testing.T) {
	tlsConfig := setUpTLSEnv(t)
	c := newSerialWorkspace(t, nil).startCluster("--metrics", "127.0.0.1:0")
	c.startWorker("w1")
	files := identity.Files{Cert: os.Getenv("MILLRACE_TLS_CERT"), Key: os.Getenv("MILLRACE_TLS_KEY"), CA: os.Getenv("MILLRACE_TLS_CA")}
	client := must.Get(dialCoordinators(c.coordinator.startupInfo["listen"], files))
	defer client.Close()

	const callerCount = 200
	var callers sync.WaitGroup
	for i := range callerCount {
		callers.Go(func() {
			results, err := api.Call[string, string](t.Context(), client, "upper", []string{fmt.Sprint("item ", i)})
			if err != nil || results[0].Err != nil || results[0].Values[0] != fmt.Sprint("ITEM ", i) {
				t.Errorf("call %d got %v, %v", i, results, err)
			}
		})
	}
	callers.Wait()
	must.Get(api.Call[string, string](t.Context(), client, "panics", []string{"a", "b"}))
	if _, err := api.Call[string, string](t.Context(), client, "uper", []string{"a"}); api.CodeOf(err) != api.NotFound || !strings.Contains(err.Error(), "upper") {
		t.Errorf("a misspelt name got %v", err)
	}

	now := c.coordinator.scrapeMetrics(tlsConfig)
	for _, series := range []struct {
		name, function string
		want           float64
	}{
		{"calls_total", "upper", callerCount}, {"call_seconds", "upper", callerCount},
		{"failed_items_total", "upper", 0}, {"failed_items_total", "panics", 2},
	} {
		if got := now.seriesValue(t, "millrace_function_"+series.name, series.function); got != series.want {
			t.Errorf("%s of %s is %v, want %v", series.name, series.function, got, series.want)
		}
	}
	if got := now.seriesValue(t, "millrace_function_batch_items", "upper"); got < 1 || got > callerCount {
		t.Errorf("%d items have made %v batches", callerCount, got)
	}
	if table := c.runClient("workers").stdout; !regexp.MustCompile(`FUNCTIONS.*\nw1 .* forever,moody,`).MatchString(table) {
		t.Errorf("the table lacks the functions:\n%s", table)
	}
}
