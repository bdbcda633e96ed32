//go:build cgo

package planner

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/testenv"
)

func TestJobGraph_RejectsInvalidStageReferences(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	writeInputFiles(t, "-- a.csv --\nn\n1\n-- t.csv --\nm\n2\n")
	const first = "{name: a, sql: FROM input}, "
	for stages, want := range map[string]string{
		"[{sql: 'FROM input, b'}, {name: b, sql: FROM input}]": "stage 1: its query names the stage b, which has not run yet",
		"[{name: a, sql: 'FROM input, a'}]":                    "names the stage a, which has not run yet",
		"[" + first + "{sql: 'FROM input, c'}]":                `stage 2: there is no table "c"`,
		"[" + first + "{reads: input, sql: FROM input}]":       "nothing reads stage a",
		"[" + first + "{reads: t, sql: FROM a}]":               "stage 2 reads t, but its query doesn't",
		"[{sql: FROM t}]":                                      "no stage reads the job's input",
		"[" + first + "{sql: FROM a}]\nfollow: {}":             "in a stream, a query can't name the stage a",
		"[{name: a, python: 'f.py:f', python_options: {module: 'def f(r): pass'}}, {sql: 'FROM input, a'}]": "stage a is kept as a table for later stages, so its columns must be known",
		"[{repeat: {max_rounds: 2, stages: [{sql: SELECT n / 2 AS n FROM input}]}}]":                        "the state begins as (n BIGINT), but a round returns (n DOUBLE)",
		"[{repeat: {max_rounds: 2, stages: [{sql: FROM input}], until: FROM input}}]":                       "`until` must return one BOOLEAN",
		"[{repeat: {max_rounds: 2, stages: [{sql: FROM input}, {sql: SELECT m AS n FROM t}]}}]":             "nothing reads stage 1.1",
	} {
		if got := planJobAsText(t, "source: {files: [a.csv]}\ntables: {t: t.csv}\nstages: "+stages); !strings.HasPrefix(got, "error: ") || !strings.Contains(got, want) {
			t.Errorf("%s:\ngot  %.300s\nwant %s", stages, got, want)
		}
	}
}

func TestShuffle_RepartitionsEachTableOnce(t *testing.T) {
	longtest.Skip(t)
	t.Chdir(testenv.NewWorkingDir(t))
	writeInputFiles(t, "-- a.csv --\nk,n\n1,2\n-- b.csv --\nk,m\n1,2\n")
	const (
		grouped = "{name: g, sql: 'SELECT k, max(n) AS n FROM input GROUP BY k'}, "
		ordered = "{name: g, sql: FROM input}, "
		twice   = "{name: x, sql: 'FROM g JOIN b USING (k)'}, {sql: 'SELECT m FROM g JOIN x USING (k)'}"
		listed  = ", {sql: 'SELECT m, (SELECT list(n) FROM g) FROM input'}"
	)
	round := func(stages string) string { return "{name: s, repeat: {max_rounds: 1000, stages: [" + stages + "]}}" }
	const step = "{sql: 'SELECT k, n + m AS n FROM s JOIN c USING (k)'}"
	for name, c := range map[string]struct {
		stages      string
		once, again int // the number of keyed stages outside a round, and inside it
	}{
		"g has the key of both joins":       {grouped + twice, 4, 0},
		"one copy of g serves both joins":   {ordered + twice + listed, 3, 0},
		"a round exchanges only its result": {round("{name: c, sql: FROM b WHERE m > 0}, " + step), 2, 1},
		"random rows change in each round":  {round("{name: c, sql: FROM b WHERE random() < 0.5}, " + step), 1, 2},
	} {
		plan, err := Plan(t.Context(), newTwoTableJob(t, "batch: {partitions: 4}\nstages: ["+c.stages+"]"), Deps{})
		if err != nil {
			t.Fatal(name, err)
		}
		keyed := func(stages []*workpb.StagePlan) (n int) {
			for _, s := range stages {
				if s.GetOutput() == workpb.OutputKind_OUTPUT_KIND_KEYED {
					n++
				}
			}
			return n
		}
		again := 0
		for _, r := range (&stageBuilder{stages: plan.Stages}).repeatSteps() {
			again += keyed(plan.Stages[r.First-1 : r.Last])
		}
		if once := keyed(plan.Stages) - again; once != c.once || again != c.again {
			t.Errorf("%s: got %d exchanges and %d in each round, want %d and %d: %s", name, once, again, c.once, c.again, formatStageGraph(plan.Stages))
		}
	}
}

func TestJobGraph_StageKeepsNameWhenQueryIsFused(t *testing.T) {
	spec, err := jobspec.ParseJob([]byte(`
source: {records: [a]}
stages: [{name: parse, command: cat}, {name: revenue, sql: SELECT count(*) FROM input}]`), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec}, Deps{})
	if err != nil {
		t.Fatal(err)
	}
	if first, last := plan.Stages[0].Name, lastOf(plan.Stages).Name; first != "parse" || last != "revenue" {
		t.Errorf("the stages are %s and %s, want parse and revenue", first, last)
	}
}
