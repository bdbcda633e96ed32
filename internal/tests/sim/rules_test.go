package sim

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/scripttest"
)

// These tests show that each optional rule of the scheduler is worth its code. A rule is optional if no option asks for
// it and no guarantee needs it. To add one, add the workload that it improves to workloads_test.go, and an edit that
// switches it off to testdata/rules.txt.

var ruleFilter = flag.String("rules", "", "switch off the rules whose names contain this text, or \"all\", and check that their workloads get worse")

const (
	// significantLoss is how much worse a figure must be to count as worse.
	significantLoss = 0.1
	// seedsPerWorkload is the number of runs over which each figure is averaged.
	seedsPerWorkload = 5

	recordedFiguresPath = "testdata/workloads.txt"
	ruleTablePath       = "../../../docs/testing.md"
)

// measureWorkload returns the figures of the workload with the given index.
func measureWorkload(index int) (means []figure) {
	for seed := range uint64(seedsPerWorkload) {
		for i, f := range workloads[index].run(newWorkloadWorld(newEmptyWorld(seed))) {
			if seed == 0 {
				means = append(means, figure{name: f.name, isHigherBetter: f.isHigherBetter})
			}
			means[i].value += f.value / seedsPerWorkload
		}
	}
	return means
}

// lossAt returns how much worse another value is than the figure's, as a fraction of the latter.
func (f figure) lossAt(value float64) float64 {
	if f.isHigherBetter {
		return 1 - value/f.value
	}
	return value/f.value - 1
}

func formatValue(value float64) string {
	if value >= 100 {
		return fmt.Sprintf("%.0f", value)
	}
	return fmt.Sprintf("%.3g", value)
}

// findValue returns a figure's value from text that has the lines of testdata/workloads.txt.
func findValue(t *testing.T, text, workload string, f figure) float64 {
	match := regexp.MustCompile(`(?m)(?:^|: )` + regexp.QuoteMeta(workload+": "+f.name) + ` = (\S+)$`).FindStringSubmatch(text)
	if match == nil {
		t.Fatalf("%q has no value for %q in:\n%s", workload, f.name, text)
	}
	return must.Get(strconv.ParseFloat(match[1], 64))
}

// If a change is meant to alter the figures, record the new ones with -update, and explain any loss in its commit.
func TestWorkloads_KeepTheirFigures(t *testing.T) {
	recorded := string(must.Get(os.ReadFile(recordedFiguresPath)))
	var lines strings.Builder
	for i, workload := range workloads {
		t.Run(workload.name, func(t *testing.T) {
			for _, f := range measureWorkload(i) {
				line := fmt.Sprintf("%s: %s = %s", workload.name, f.name, formatValue(f.value))
				t.Log(line)
				lines.WriteString(line + "\n")
				if scripttest.ShouldUpdate() {
					continue
				}
				want := f
				want.value = findValue(t, recorded, workload.name, f)
				if want.lossAt(f.value) > significantLoss {
					t.Errorf("%s is worse than the %s in %s", f.name, formatValue(want.value), recordedFiguresPath)
				}
			}
		})
	}
	if scripttest.ShouldUpdate() {
		must.OK(t, os.WriteFile(recordedFiguresPath, []byte(lines.String()), 0o644))
	}
}

// With -rules, each rule is switched off in a build of its own, and some figure of its workload must get worse. With
// -update as well, the test rewrites the rule's row in docs/testing.md. Without the flag, it checks only that each edit
// still applies to the source, and that the table lists the rule.
func TestRules_ImproveTheirWorkloads(t *testing.T) {
	for _, edit := range loadSourceEdits(t, "testdata/rules.txt") {
		rule, workload, _ := strings.Cut(edit.name, " | ")
		t.Run(rule, func(t *testing.T) {
			overlay := edit.writeOverlay(t)
			index := slices.IndexFunc(workloads, func(w namedWorkload) bool { return w.name == workload })
			table := string(must.Get(os.ReadFile(ruleTablePath)))
			oldRow := regexp.MustCompile(regexp.QuoteMeta("| "+edit.name+" |") + ".*").FindString(table)
			if index < 0 || oldRow == "" {
				t.Fatalf("the rule needs a workload, and a row in %s that begins with %q", ruleTablePath, "| "+edit.name+" |")
			}
			if !matchesFilter(rule, *ruleFilter) {
				return
			}

			// The exit status doesn't matter, because the test is expected to fail.
			pattern := "^TestWorkloads_/^" + regexp.QuoteMeta(strings.ReplaceAll(workload, " ", "_")) + "$"
			out, _ := exec.Command("go", "test", "-overlay", overlay, "-v", "-run", pattern, ".").CombinedOutput()
			loss := func(f figure) float64 { return f.lossAt(findValue(t, string(out), workload, f)) }
			worst := slices.MaxFunc(measureWorkload(index), func(a, b figure) int { return cmp.Compare(loss(a), loss(b)) })

			without := findValue(t, string(out), workload, worst)
			row := fmt.Sprintf("| %s | %s | %s | %s |", edit.name, worst.name, formatValue(worst.value), formatValue(without))
			t.Log(row)
			if loss(worst) < significantLoss {
				t.Error("no figure gets worse without the rule: delete the rule, or model the cost that it saves")
			}
			if scripttest.ShouldUpdate() {
				must.OK(t, os.WriteFile(ruleTablePath, []byte(strings.Replace(table, oldRow, row, 1)), 0o644))
			}
		})
	}
}
