//go:build cgo

package planner

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/awkward"
)

func TestGraphErrors(t *testing.T) {
	t.Chdir(awkward.Folder(t))
	unpack(t, "-- a.csv --\nn\n1\n-- t.csv --\nm\n2\n")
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
		"[{repeat: {max_rounds: 499, stages: [{sql: FROM input}]}}]":                                        "each round takes 2 of the 999 stages that a plan can have: set max_rounds to at most 498",
		"[{repeat: {max_rounds: 2, stages: [{sql: FROM input}, {sql: SELECT m AS n FROM t}]}}]":             "nothing reads stage 1.1",
	} {
		if got := planText(t, "source: {files: [a.csv]}\ntables: {t: t.csv}\nstages: "+stages); !strings.HasPrefix(got, "error: ") || !strings.Contains(got, want) {
			t.Errorf("%s:\ngot  %.300s\nwant %s", stages, got, want)
		}
	}
}

// The coordinator deletes the outputs that no remaining stage reads.
func TestRoundsReadOnlyTheLatestState(t *testing.T) {
	spec, err := api.ParseJob([]byte(`
source: {records: [a]}
stages:
  - {name: fixed, sql: FROM input}
  - {name: state, repeat: {max_rounds: 3, stages: [{sql: FROM input SEMI JOIN fixed USING (line)}]}}
  - sql: FROM state`), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	plan, err := Plan(t.Context(), &pb.JobContext{Spec: spec}, Deps{})
	if err != nil {
		t.Fatal(err)
	}
	stages, got := plan.GetStages(), ""
	for n := 1; n <= len(stages); n++ {
		got += fmt.Sprint(" ", n, ":")
		for _, read := range stages[n-1].GetReads() {
			got += fmt.Sprint(read.GetStages())
		}
		if step := lastOf(stages[n-1].GetSteps()).GetRepeat(); step != nil {
			a := &processor.Attempt{Count: func(string, int64) {}, Replan: func(tail []*pb.StagePlan) { stages = append(stages[:n:n], tail...) }}
			if err := (RoundEnd{step, stages}).Run(t.Context(), a, processor.Input{}, nil); err != nil {
				t.Fatal(err)
			}
		}
	}
	if want := " 1: 2:[1] 3:[2][1] 4:[3][3 1] 5:[3][1] 6:[5][5 1] 7:[5][1] 8:[7][7 1] 9:[7]"; got != want {
		t.Errorf("the stages read\n%s, want\n%s", got, want)
	}
	if err := (RoundEnd{&pb.RepeatStep{First: 1, Last: 99}, stages}).Run(t.Context(), nil, processor.Input{}, nil); err == nil {
		t.Error("a round beyond the plan is accepted")
	}
}

func TestAStageKeepsItsNameBeforeAQuery(t *testing.T) {
	spec, err := api.ParseJob([]byte(`
source: {records: [a]}
stages: [{name: parse, command: cat}, {name: revenue, sql: SELECT count(*) FROM input}]`), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	plan, err := Plan(t.Context(), &pb.JobContext{Spec: spec}, Deps{})
	if err != nil {
		t.Fatal(err)
	}
	if first, last := plan.Stages[0].Name, lastOf(plan.Stages).Name; first != "parse" || last != "revenue" {
		t.Errorf("the stages are %s and %s, want parse and revenue", first, last)
	}
}
