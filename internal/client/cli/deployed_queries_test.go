package cli

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/goccy/go-yaml"
	dto "github.com/prometheus/client_model/go"
)

const alertRulesPath = "../../../deploy/prometheus/alerts.yaml"

// Prometheus must accept the deployed alerts. The dashboard's queries are checked too, by presenting them as
// recording rules.
func TestAlerts_DeployedQueriesAreValidPromQL(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("promtool"); err != nil && os.Getenv("CI") == "" {
		t.Skip("SKIPPED: promtool is missing; .ci/install installs it")
	}
	var rules []map[string]string
	for _, query := range readDeployedPromQL(t) {
		rules = append(rules, map[string]string{"record": "query", "expr": query})
	}
	file := filepath.Join(t.TempDir(), "rules.json")
	text, _ := json.Marshal(map[string]any{"groups": []any{map[string]any{"name": "all", "rules": rules}}})
	if err := os.WriteFile(file, text, 0o600); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("promtool", "check", "rules", "--lint=none", alertRulesPath, file).CombinedOutput(); err != nil {
		t.Errorf("promtool: %v\n%s", err, out)
	}
}

// readDeployedPromQL returns the PromQL queries of the alerts and the dashboard.
func readDeployedPromQL(t *testing.T) (all []string) {
	t.Helper()
	var alerts struct {
		Groups []struct{ Rules []struct{ Expr string } }
	}
	var board struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	decodeFile(t, alertRulesPath, yaml.Unmarshal, &alerts)
	decodeFile(t, "../../../deploy/grafana/millrace.json", json.Unmarshal, &board)
	for _, rule := range alerts.Groups[0].Rules {
		all = append(all, rule.Expr)
	}
	for _, panel := range board.Panels {
		for _, target := range panel.Targets {
			all = append(all, strings.ReplaceAll(target.Expr, "$__rate_interval", "1m"))
		}
	}
	if len(all) < 20 {
		t.Errorf("only %d queries were found", len(all))
	}
	return all
}

func decodeFile(t *testing.T, path string, decode func([]byte, any) error, into any) {
	t.Helper()
	text, err := os.ReadFile(path)
	if err == nil {
		err = decode(text, into)
	}
	if err != nil {
		t.Fatalf("%s: %v", path, err)
	}
}

// These patterns match the parts of a PromQL query. After the matches of promQLNonSelectorPattern are removed, every
// remaining name is a metric selector.
var (
	promQLNonSelectorPattern  = regexp.MustCompile(`\b(sum |max )?(by|without|ignoring) \([^)]*\)|\w+\(|\b(and|or|unless)\b|\[\w+\]|offset \w+`)
	promQLSelectorPattern     = regexp.MustCompile(`\b([a-zA-Z_]\w*)(\{[^}]*\})?`)
	promQLLabelMatcherPattern = regexp.MustCompile(`(\w+)\s*([=!][=~]?)\s*"([^"]*)"`)
)

// checkDeployedSelectors checks that each selector in the alerts and the dashboard matches a known series.
func checkDeployedSelectors(t *testing.T, known metricFamilies) {
	t.Helper()
	for _, query := range readDeployedPromQL(t) {
		selectors := promQLSelectorPattern.FindAllStringSubmatch(promQLNonSelectorPattern.ReplaceAllString(query, " "), -1)
		if len(selectors) == 0 {
			t.Errorf("%s has no selector", query)
		}
		for _, s := range selectors {
			name, matchers := s[1], s[2]
			matches := func(m *dto.Metric) bool { return matchesLabelMatchers(m, matchers) }
			if name != "up" && !slices.ContainsFunc(known[strings.TrimSuffix(name, "_bucket")].GetMetric(), matches) {
				t.Errorf("%s: no series matches %s", query, s[0])
			}
		}
	}
}

// matchesLabelMatchers reports whether a series meets the label matchers of a selector.
func matchesLabelMatchers(series *dto.Metric, matchers string) bool {
	labels := map[string]string{"job": "millrace"} // Prometheus adds this label to every series
	for _, l := range series.GetLabel() {
		labels[l.GetName()] = l.GetValue()
	}
	for _, m := range promQLLabelMatcherPattern.FindAllStringSubmatch(matchers, -1) {
		name, operator, pattern := m[1], m[2], m[3]
		if !strings.HasSuffix(operator, "~") {
			pattern = regexp.QuoteMeta(pattern)
		}
		if regexp.MustCompile("^(?:"+pattern+")$").MatchString(labels[name]) == strings.HasPrefix(operator, "!") {
			return false
		}
	}
	return true
}
