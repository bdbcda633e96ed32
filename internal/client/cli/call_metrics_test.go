package cli

import (
	"os"
	"regexp"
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

	const callCount = 3
	for range callCount {
		must.Get(api.Call[string, string](t.Context(), client, "upper", []string{"item"}))
	}
	must.Get(api.Call[string, string](t.Context(), client, "panics", []string{"a", "b"}))

	now := c.coordinator.scrapeMetrics(tlsConfig)
	for _, series := range []struct {
		name, function string
		want           float64
	}{
		{"calls_total", "upper", callCount}, {"call_seconds", "upper", callCount}, {"batch_items", "upper", callCount}, {"loads_total", "upper", 1},
		{"failed_items_total", "upper", 0}, {"failed_items_total", "panics", 2},
	} {
		if got := now.seriesValue(t, "millrace_function_"+series.name, series.function); got != series.want {
			t.Errorf("%s of %s is %v, want %v", series.name, series.function, got, series.want)
		}
	}
	if table := c.runClient("workers").stdout; !regexp.MustCompile(`FUNCTIONS.*\nw1 .* forever,moody,`).MatchString(table) {
		t.Errorf("the table lacks the functions:\n%s", table)
	}
}
