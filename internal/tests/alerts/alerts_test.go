// Package alerts tests the Prometheus alert rules against simulated clusters. A simulation is a function from a minute
// to the metrics that Prometheus would scrape then, and promtool evaluates the rules over those series.
//
// TestMetrics_MatchJobStatisticsAndAlerts in internal/client/cli checks that real processes export every series that
// the rules select.
package alerts

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

const rulesFile = "../../../deploy/prometheus/alerts.yaml"

// Simulated time is counted in minutes, and Prometheus scrapes once a minute.
const (
	minutesPerHour = 60
	minutesPerDay  = 24 * minutesPerHour
)

// instanceMetrics maps a metric's name, optionally followed by a space and a label, to its value.
type instanceMetrics map[string]float64

// clusterScrape is one scrape of all instances. An instance that is down has no series.
type clusterScrape map[string]instanceMetrics

// processMetrics returns the series of a process that renews its certificate every day.
func processMetrics(minute int) instanceMetrics {
	const valid = 30 * minutesPerDay
	issued := minute - minute%minutesPerDay
	return instanceMetrics{"certificate_expiry_timestamp_seconds": float64(issued+valid) * 60}
}

// standbyMetrics returns the series of a coordinator that is not the leader.
func standbyMetrics(minute int) instanceMetrics {
	s := processMetrics(minute)
	s["is_leader"], s["store_failing"], s["inbox_calls"], s["store_free_bytes"] = 0, 0, 3, 100e9
	if at := minute % minutesPerDay; at >= 10 && at < 2*minutesPerHour { // a daily job stores its results for a while
		s["store_free_bytes"] = 90e9
	}
	return s
}

// leaderMetrics returns the series of a busy leader with a pool and a stream.
func leaderMetrics(minute int, standbys float64) instanceMetrics {
	s, n := standbyMetrics(minute), float64(minute)
	s["is_leader"], s["standbys"], s["handed_over"], s["term"] = 1, standbys, 0, 7
	s["slots"], s["slots_used"], s["longest_wait_seconds"] = 8, 8, 600
	s[`workers state="draining"`], s[`workers state="disk_pressure"`], s["workers_dead"], s["worker_crashes_total"] = 0, 0, 0, 0
	s[`jobs_ended_total state="failed"`], s[`pool_failing pool="p"`] = 0, 0
	s["batches_done_total"], s[`batch_failures_total outcome="retryable"`] = 100*n, n
	s[`log_write_seconds_bucket le="0.1"`], s[`log_write_seconds_bucket le="+Inf"`] = n, n
	s[`stream_failed id="s"`], s[`stream_lag_seconds id="s"`] = 0, 2
	s[`stream_late_records_total id="s"`], s[`stream_dead_letters_total id="s"`] = 0, 0
	return s
}

// healthyClusterScrape returns a cluster that goes through all kinds of maintenance every day.
func healthyClusterScrape(minute int) clusterScrape {
	// The coordinators swap roles once a day, so they start each day in the previous day's final roles.
	first, second := "a", "b"
	if minute/minutesPerDay%2 == 1 {
		first, second = second, first
	}
	during := func(start, length int) bool {
		return minute%minutesPerDay >= start && minute%minutesPerDay < start+length
	}

	l := leaderMetrics(minute, 1)
	c := clusterScrape{first: l, second: standbyMetrics(minute), "worker": processMetrics(minute)}
	switch {
	case during(1*minutesPerHour, 30): // a worker drains slowly
		l[`workers state="draining"`], l["slots_used"] = 1, 5
	case during(2*minutesPerHour, 4): // a worker's machine is reset
		c["worker"], l["workers_dead"] = nil, 1
	case during(3*minutesPerHour, minutesPerHour): // the pool has shrunk to nothing
		delete(c, "worker")
		l["slots"], l["slots_used"], l["longest_wait_seconds"] = 0, 0, 0
	case during(5*minutesPerHour, 4): // the standby restarts
		c[second], l["standbys"] = nil, 0
	case during(6*minutesPerHour, 2): // the leader restarts, and the scrapes just miss the takeover
		c[first] = nil
	case during(6*minutesPerHour, 4):
		c[first], c[second] = nil, leaderMetrics(minute, 0)
	case during(6*minutesPerHour, minutesPerDay): // the former leader returns as the standby
		c[first], c[second] = standbyMetrics(minute), l
	}
	return c
}

func TestAlerts_NoneFireInTenHealthyDays(t *testing.T) {
	longtest.Skip(t)
	checkFiringAlerts(t, 0, 10*minutesPerDay, healthyClusterScrape)
}

func TestAlerts_NoneFireDuringMaintenance(t *testing.T) {
	checkFiringAlerts(t, 0, 7*minutesPerHour, healthyClusterScrape)
}

func TestAlerts_NoneFireWithoutStandby(t *testing.T) {
	checkFiringAlerts(t, 0, minutesPerHour, func(minute int) clusterScrape { return clusterScrape{"a": leaderMetrics(minute, 0)} })
}

func TestAlerts_FailoverDoesNotReportOldRecordsAgain(t *testing.T) {
	checkFiringAlerts(t, minutesPerHour, 7*minutesPerHour, func(minute int) clusterScrape {
		c := healthyClusterScrape(minute)
		for _, s := range c {
			if s["is_leader"] == 1 {
				s[`stream_late_records_total id="s"`], s[`stream_dead_letters_total id="s"`] = 5, 5
			}
		}
		return c
	})
}

func TestAlerts_FireForSteadilyFillingStore(t *testing.T) {
	checkFiringAlerts(t, 0, 7*minutesPerHour, func(minute int) clusterScrape {
		l := leaderMetrics(minute, 0)
		l["store_free_bytes"] = 100e9 - 0.1e9*float64(minute)
		return clusterScrape{"a": l}
	}, "StoreFills")
}

// In each case, Prometheus scrapes only the leader, and something changes for good after 20 minutes.
func TestAlerts_FireOnChangesInLeaderMetrics(t *testing.T) {
	for name, c := range map[string]struct {
		leader string
		change instanceMetrics
		want   string
	}{
		"a worker dies":           {"a", instanceMetrics{"workers_dead": 1}, "WorkersDead"},
		"a rolling upgrade":       {"b", instanceMetrics{"term": 9}, ""},
		"the leadership flaps":    {"b", instanceMetrics{"term": 11}, "FrequentFailovers"},
		"the standby dies":        {"a", instanceMetrics{"standbys": 0}, "StandbyLost"},
		"the leader dies":         {"b", instanceMetrics{"standbys": 0}, "StandbyLost"},
		"the leader is drained":   {"b", instanceMetrics{"standbys": 0, "handed_over": 1}, ""},
		"nobody leads":            {"a", instanceMetrics{"is_leader": 0}, "NoLeader"},
		"no worker fits":          {"a", instanceMetrics{"slots_used": 5}, "WorkWaits"},
		"a renewal is due":        {"a", instanceMetrics{"certificate_expiry_timestamp_seconds": 29 * 24 * 3600}, ""},
		"a renewal keeps failing": {"a", instanceMetrics{"certificate_expiry_timestamp_seconds": 24 * 3600}, "CertificateEnds"},
		"a record is late":        {"a", instanceMetrics{`stream_late_records_total id="s"`: 1}, "StreamHasLateRecords"},
		"a new stream is lossy":   {"a", instanceMetrics{`stream_dead_letters_total id="new"`: 1}, "StreamHasDeadLetters"},
	} {
		t.Run(name, func(t *testing.T) {
			checkFiringAlerts(t, 0, 90, func(minute int) clusterScrape {
				l := leaderMetrics(minute, 1)
				if minute < 20 {
					return clusterScrape{"a": l}
				}
				maps.Copy(l, c.change)
				return clusterScrape{c.leader: l}
			}, strings.Fields(c.want)...)
		})
	}
}

// A rule whose metric is missing from the simulation would pass the other tests without being evaluated.
func TestAlerts_EveryRuleMetricIsSimulated(t *testing.T) {
	rules, err := os.ReadFile(rulesFile)
	must.OK(t, err)
	simulated := fmt.Sprint(promtoolInputSeries(0, healthyClusterScrape))
	for _, name := range regexp.MustCompile(`millrace_\w+`).FindAllString(string(rules), -1) {
		if !strings.Contains(simulated, name+"{") {
			t.Errorf("the healthy cluster has no %s", name)
		}
	}
}

type jsonObject = map[string]any

// checkFiringAlerts simulates a cluster from minute 0, and checks that exactly the wanted alerts fire at some time
// between the minutes from and to.
func checkFiringAlerts(t *testing.T, from, to int, scrape func(minute int) clusterScrape, want ...string) {
	t.Helper()
	longtest.Skip(t)
	if _, err := exec.LookPath("promtool"); err != nil && os.Getenv("CI") == "" {
		t.Skip("SKIPPED: promtool is missing; .ci/install installs it")
	}

	rules, err := filepath.Abs(rulesFile)
	must.OK(t, err)
	var samples []jsonObject
	for _, name := range want {
		samples = append(samples, jsonObject{"labels": `{alertname="Millrace` + name + `"}`, "value": 1})
	}

	every := "1m"
	if to > minutesPerDay {
		every = "5m" // to save time; TestAlerts_NoneFireDuringMaintenance covers the brief events
	}
	query := fmt.Sprintf(`max by (alertname) (max_over_time(ALERTS{alertstate="firing"}[%dm]))`, to-from)
	text, err := json.Marshal(jsonObject{"rule_files": []string{rules}, "evaluation_interval": every, "tests": []jsonObject{{
		"interval": "1m", "input_series": promtoolInputSeries(to, scrape),
		"promql_expr_test": []jsonObject{{"expr": query, "eval_time": fmt.Sprint(to, "m"), "exp_samples": samples}},
	}}})
	must.OK(t, err)

	file := filepath.Join(t.TempDir(), "test.json")
	must.OK(t, os.WriteFile(file, text, 0o600))
	if out, err := exec.Command("promtool", "test", "rules", file).CombinedOutput(); err != nil {
		t.Errorf("promtool: %v\n%s", err, out)
	}
}

// promtoolInputSeries returns the scrapes up to a minute in promtool's notation. As in Prometheus, a series is stale
// while it is missing from the scrapes.
func promtoolInputSeries(last int, scrape func(minute int) clusterScrape) (list []jsonObject) {
	all := map[string][]string{}
	for minute := range last + 1 {
		for instance, s := range scrape(minute) {
			add := func(key string, value float64) {
				name, label, _ := strings.Cut(key, " ")
				id := fmt.Sprintf(`%s{job="millrace",instance=%q,%s}`, name, instance, label)
				if all[id] == nil {
					all[id] = slices.Repeat([]string{"stale"}, last+1)
				}
				all[id][minute] = fmt.Sprintf("%.0f", value)
			}
			add("up", float64(min(len(s), 1)))
			for key, value := range s {
				add("millrace_"+key, value)
			}
		}
	}

	for id, values := range all {
		list = append(list, jsonObject{"series": id, "values": strings.Join(values, " ")})
	}
	return list
}
