package cli

import (
	"strings"

	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/cluster/telemetry/export"
)

// monitoringFlagNames are the flags in the Monitoring group of the help.
var monitoringFlagNames = []string{"metrics", "pprof"}

func addMonitoringFlags(f settings.Flags, addrs *telemetry.ListenAddresses) {
	f.AddString(&addrs.Metrics, "metrics", "host:port", "", "serve Prometheus metrics at /metrics on this address, with TLS if this process has a certificate")
	f.AddString(&addrs.Profiles, "pprof", "host:port", "", "serve Go profiles at /debug/pprof/ on this address")
}

// startTraceExporter starts exporting OpenTelemetry traces, if the OTEL_ environment variables name a
// collector.
func (a *app) startTraceExporter() (err error) {
	flush, err := export.StartTraceExporter(strings.ReplaceAll(a.commandPath, " ", "-"), Version, a.newLogger(a.stderr))
	if err != nil {
		return usageErrorf("%w", err)
	}
	a.flushTraces = flush
	return nil
}
