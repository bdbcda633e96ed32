package cli

import (
	"strings"

	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/cluster/telemetry/export"
)

// monitoringFlags are the flags in the Monitoring group of the help.
var monitoringFlags = []string{"metrics", "pprof"}

func addMonitoringFlags(f settings.Flags, at *telemetry.ListenAddresses) {
	f.Text(&at.Metrics, "metrics", "host:port", "", "serve Prometheus metrics at /metrics on this address, with TLS if this process has a certificate")
	f.Text(&at.Profiles, "pprof", "host:port", "", "serve Go profiles at /debug/pprof/ on this address")
}

// sendTraces starts exporting OpenTelemetry traces, if the OTEL_ environment variables name a
// collector.
func (a *app) sendTraces() (err error) {
	flush, err := export.StartTraceExporter(strings.ReplaceAll(a.command, " ", "-"), Version, a.logger(a.stderr))
	if err != nil {
		return usage("%w", err)
	}
	a.flushTraces = flush
	return nil
}
