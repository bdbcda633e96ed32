// Package alerts tests the alert rules against simulated clusters. TestMetrics in internal/client/cli checks
// that real processes export every series that the rules select.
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
	hour = 60
	day  = 24 * hour
)

// series maps a metric's name, optionally followed by a space and a label, to its value.
type series map[string]float64

// cluster is one scrape of all instances. An instance that is down has no series.
type cluster map[string]series

// process returns the series of a process that renews its certificate every day.
func process(minute int) series {
	const valid = 30 * day
	issued := minute - minute%day
	return series{"certificate_expiry_timestamp_seconds": float64(issued+valid) * 60}
}

func standby(minute int) series {
	s := process(minute)
	s["is_leader"], s["store_failing"], s["inbox_calls"], s["store_free_bytes"] = 0, 0, 3, 100e9
	if at := minute % day; at >= 10 && at < 2*hour { // a daily job stores its results for a while
		s["store_free_bytes"] = 90e9
	}
	return s
}

// leader returns the series of a busy leader with a pool and a stream.
func leader(minute int, standbys float64) series {
	s, n := standby(minute), float64(minute)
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

// healthy returns a cluster that goes through all kinds of maintenance every day.
func healthy(minute int) cluster {
	first, second := "a", "b"
	if minute/day%2 == 1 {
		first, second = second, first
	}
	during := func(start, length int) bool { return minute%day >= start && minute%day < start+length }
	l := leader(minute, 1)
	c := cluster{first: l, second: standby(minute), "worker": process(minute)}
	switch {
	case during(1*hour, 30): // a worker drains slowly
		l[`workers state="draining"`], l["slots_used"] = 1, 5
	case during(2*hour, 4): // a worker's machine is reset
		c["worker"], l["workers_dead"] = nil, 1
	case during(3*hour, hour): // the pool has shrunk to nothing
		delete(c, "worker")
		l["slots"], l["slots_used"], l["longest_wait_seconds"] = 0, 0, 0
	case during(5*hour, 4): // the standby restarts
		c[second], l["standbys"] = nil, 0
	case during(6*hour, 2): // the leader restarts, and the scrapes just miss the takeover
		c[first] = nil
	case during(6*hour, 4):
		c[first], c[second] = nil, leader(minute, 0)
	case during(6*hour, day):
		c[first], c[second] = standby(minute), l
	}
	return c
}

func TestNoAlertFiresInTenHealthyDays(t *testing.T) {
	longtest.Skip(t)
	wantAlerts(t, 0, 10*day, healthy)
}

func TestNoAlertFiresDuringMaintenance(t *testing.T) { wantAlerts(t, 0, 7*hour, healthy) }

func TestNoAlertFiresWithoutAStandby(t *testing.T) {
	wantAlerts(t, 0, hour, func(minute int) cluster { return cluster{"a": leader(minute, 0)} })
}

func TestAFailoverDoesNotReportOldRecordsAgain(t *testing.T) {
	wantAlerts(t, hour, 7*hour, func(minute int) cluster {
		c := healthy(minute)
		for _, s := range c {
			if s["is_leader"] == 1 {
				s[`stream_late_records_total id="s"`], s[`stream_dead_letters_total id="s"`] = 5, 5
			}
		}
		return c
	})
}

func TestASteadilyFillingStoreIsReported(t *testing.T) {
	wantAlerts(t, 0, 7*hour, func(minute int) cluster {
		l := leader(minute, 0)
		l["store_free_bytes"] = 100e9 - 0.1e9*float64(minute)
		return cluster{"a": l}
	}, "StoreFills")
}

// In each case, Prometheus scrapes only the leader, and something changes for good after 20 minutes.
func TestAlertsFromTheLeadersMetrics(t *testing.T) {
	for name, c := range map[string]struct {
		leader string
		change series
		want   string
	}{
		"a worker dies":           {"a", series{"workers_dead": 1}, "WorkersDead"},
		"a rolling upgrade":       {"b", series{"term": 9}, ""},
		"the leadership flaps":    {"b", series{"term": 11}, "FrequentFailovers"},
		"the standby dies":        {"a", series{"standbys": 0}, "StandbyLost"},
		"the leader dies":         {"b", series{"standbys": 0}, "StandbyLost"},
		"the leader is drained":   {"b", series{"standbys": 0, "handed_over": 1}, ""},
		"nobody leads":            {"a", series{"is_leader": 0}, "NoLeader"},
		"no worker fits":          {"a", series{"slots_used": 5}, "WorkWaits"},
		"a renewal is due":        {"a", series{"certificate_expiry_timestamp_seconds": 29 * 24 * 3600}, ""},
		"a renewal keeps failing": {"a", series{"certificate_expiry_timestamp_seconds": 24 * 3600}, "CertificateEnds"},
		"a record is late":        {"a", series{`stream_late_records_total id="s"`: 1}, "StreamHasLateRecords"},
		"a new stream is lossy":   {"a", series{`stream_dead_letters_total id="new"`: 1}, "StreamHasDeadLetters"},
	} {
		t.Run(name, func(t *testing.T) {
			wantAlerts(t, 0, 90, func(minute int) cluster {
				l := leader(minute, 1)
				if minute < 20 {
					return cluster{"a": l}
				}
				maps.Copy(l, c.change)
				return cluster{c.leader: l}
			}, strings.Fields(c.want)...)
		})
	}
}

// A rule whose metric is missing from the simulation would pass the other tests without being evaluated.
func TestEveryMetricOfTheRulesIsSimulated(t *testing.T) {
	rules, err := os.ReadFile(rulesFile)
	must.OK(t, err)
	simulated := fmt.Sprint(inputSeries(0, healthy))
	for _, name := range regexp.MustCompile(`millrace_\w+`).FindAllString(string(rules), -1) {
		if !strings.Contains(simulated, name+"{") {
			t.Errorf("the healthy cluster has no %s", name)
		}
	}
}

type object = map[string]any

// wantAlerts simulates a cluster from minute 0, and checks which alerts fire at any time between two minutes.
func wantAlerts(t *testing.T, from, to int, scrape func(minute int) cluster, want ...string) {
	t.Helper()
	if _, err := exec.LookPath("promtool"); err != nil && os.Getenv("CI") == "" {
		t.Skip("SKIPPED: promtool is missing; .ci/install installs it")
	}
	rules, err := filepath.Abs(rulesFile)
	must.OK(t, err)
	var samples []object
	for _, name := range want {
		samples = append(samples, object{"labels": `{alertname="Millrace` + name + `"}`, "value": 1})
	}
	every := "1m"
	if to > day {
		every = "5m" // to save time; TestNoAlertFiresDuringMaintenance covers the brief events
	}
	query := fmt.Sprintf(`max by (alertname) (max_over_time(ALERTS{alertstate="firing"}[%dm]))`, to-from)
	text, err := json.Marshal(object{"rule_files": []string{rules}, "evaluation_interval": every, "tests": []object{{
		"interval": "1m", "input_series": inputSeries(to, scrape),
		"promql_expr_test": []object{{"expr": query, "eval_time": fmt.Sprint(to, "m"), "exp_samples": samples}},
	}}})
	must.OK(t, err)
	file := filepath.Join(t.TempDir(), "test.json")
	must.OK(t, os.WriteFile(file, text, 0o600))
	if out, err := exec.Command("promtool", "test", "rules", file).CombinedOutput(); err != nil {
		t.Errorf("promtool: %v\n%s", err, out)
	}
}

// inputSeries returns the scrapes up to a minute in promtool's notation. As in Prometheus, a series is stale while
// it is missing from the scrapes.
func inputSeries(last int, scrape func(minute int) cluster) (list []object) {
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
		list = append(list, object{"series": id, "values": strings.Join(values, " ")})
	}
	return list
}
