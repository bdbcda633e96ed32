package cli

import (
	"strings"

	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/telemetry"
)

// watchFlags are those by which a process is watched, for a command's help.
var watchFlags = []string{"metrics", "pprof"}

func addWatchFlags(f settings.Flags, at *telemetry.Addresses) {
	f.Text(&at.Metrics, "metrics", "host:port", "", "serve Prometheus metrics at /metrics on this address, with TLS if this process has a certificate")
	f.Text(&at.Profiles, "pprof", "host:port", "", "serve Go profiles at /debug/pprof/ on this address")
}

// sendTraces has the command's spans sent, where the environment says to whom.
func (a *app) sendTraces() (err error) {
	flush, err := telemetry.SendTraces(strings.ReplaceAll(a.command, " ", "-"), Version, a.logger(a.stderr))
	if err != nil {
		return usage("%w", err)
	}
	a.flushTraces = flush
	return nil
}
