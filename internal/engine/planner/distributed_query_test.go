//go:build cgo

package planner

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/testenv"
)

// formatStageGraph describes stages by their inputs and the modes of their reads.
func formatStageGraph(stages []*workpb.StagePlan) string {
	var list []string
	for _, s := range stages {
		text := jobspec.EnumShortName(s.GetInput())
		if s.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE && s.GetCut().GetRule() == workpb.CutRule_CUT_RULE_ONE {
			text = "one"
		}
		if s.GetReplans() {
			text = "replan"
		}
		for _, r := range s.GetReads() {
			text += fmt.Sprint(" ", jobspec.EnumShortName(r.GetMode()), r.GetStages())
		}
		list = append(list, text)
	}
	return strings.Join(list, ", ")
}

// writeSparseCSV writes a file of the given size. Only its start has records, because planning reads nothing else.
func writeSparseCSV(t *testing.T, name string, bytes int64) {
	writeFile(t, name, "id,few,text\n"+joinGenerated(40_000, "", func(i int) string { return fmt.Sprintf("%d,%d,%s\n", i, i%3, strings.Repeat("x", 500)) }))
	if err := os.Truncate(name, bytes); err != nil {
		t.Fatal(err)
	}
}

func newTwoTableJob(t *testing.T, text string) *workpb.JobContext {
	spec, err := jobspec.ParseJob([]byte("source: {files: [a.csv]}\ntables: {b: b.csv}\n"+text), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	return &workpb.JobContext{Spec: spec}
}

func TestShuffle_PlanDependsOnQueryAndClusterSize(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	writeSparseCSV(t, "a.csv", 2<<30)
	writeSparseCSV(t, "b.csv", 2<<30)
	engine := sql.NewEngine(sql.Options{})
	defer engine.Close()
	try := func(ctx context.Context, query *workpb.SqlStep, in processor.Input, out processor.Output) error {
		step := engine.NewStep(query, nil)
		defer step.Close()
		skip := func(*processor.BadRecord) error { return nil }
		return step.Run(ctx, &processor.Attempt{Threads: 1, MemoryBytes: 1 << 30, ReportRead: func(int64, int64) {}, SkipBadRecord: skip}, in, out)
	}
	const join, exchanged = "SELECT count(*) FROM input JOIN b USING (id)", "source, source, partitions hash[1] hash[2], collect"
	for _, c := range []struct{ job, machine, fleet string }{
		{"stages: [{sql: 'SELECT few, count(*) FROM input GROUP BY few'}]", "source, collect", "source, partitions hash[1]"},
		{"stages: [{sql: 'SELECT id, count(*) FROM input GROUP BY id'}]", "one", "source, partitions hash[1]"},
		{"stages: [{sql: 'SELECT id FROM input ORDER BY few'}, {sql: FROM batch}]", "one", "source, partitions range[1], collect"},
		{"stages: [{sql: '" + join + "'}]", "one", exchanged},
		{"stages: [{command: cat, command_options: {output_format: csv}, columns: id BIGINT}, {sql: '" + join + "'}]", "source, collect",
			"source, source, partitions forward[1], partitions hash[3] hash[2], collect"},
		// A bad record must be counted only once. So the input is read once and stored, and both sides of the join
		// read the stored copy.
		{"limits: {max_bad: 1}\nstages: [{sql: 'SELECT a.id FROM input a JOIN input USING (id)'}]", "one",
			"source, partitions forward[1], partitions forward[1], partitions hash[2] hash[3]"},
	} {
		for slots, want := range map[int]string{0: c.machine, 8: c.fleet} {
			plan, err := Plan(t.Context(), newTwoTableJob(t, c.job), Deps{ClusterSlots: slots, SlotMemoryBytes: 1 << 28, RunSampleQuery: try})
			if got := formatStageGraph(plan.GetStages()); err != nil || got != want {
				t.Errorf("%s\nwith %d slots: got %s (%v), want %s", c.job, slots, got, err, want)
			}
		}
	}
}

func TestBroadcast_WarnsOfLargeTables(t *testing.T) {
	longtest.Skip(t)
	t.Chdir(testenv.NewWorkingDir(t))
	writeSparseCSV(t, "a.csv", 300<<30)
	writeSparseCSV(t, "b.csv", 200<<30)
	writeSparseCSV(t, "c.csv", 100<<30)
	for on, want := range map[string]string{
		"a.id = b.id JOIN 'c.csv' c ON b.few = c.id": "source, source, partitions hash[2] hash[1], source, partitions hash[4] hash[3], partitions hash[5]",
		"a.id + 1 = b.id": "source, source, partitions hash[1] hash[2], partitions hash[3]",
		"a.id < b.id":     "source, partitions hash[1]; each batch reads all of b, which may not fit in memory; an equality join (=) would partition it instead",
	} {
		job := newTwoTableJob(t, `stages: [{sql: "SELECT a.few, count(*) FROM input a JOIN b ON `+on+` GROUP BY ALL"}]`)
		plan, err := Plan(t.Context(), job, Deps{ClusterSlots: 1000, SlotMemoryBytes: 2 << 30})
		got := formatStageGraph(plan.GetStages())
		for _, n := range plan.GetNotes() {
			if note.LargeBroadcast.Is(n) {
				got += "; " + n.GetText()
			}
		}
		if err != nil || got != want {
			t.Errorf("%s:\n got %s (%v)\nwant %s", on, got, err, want)
		}
	}
}

func TestPlan_SplitsResumableQueryIntoBatches(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	writeSparseCSV(t, "a.csv", 1<<30)
	writeSparseCSV(t, "b.csv", 64<<20)
	for resumable, want := range map[bool]string{false: "one", true: "source, collect"} {
		plan, err := Plan(t.Context(), newTwoTableJob(t, "stages: [{sql: 'SELECT count(*) FROM input JOIN b USING (id)'}]"), Deps{IsResumable: resumable})
		if got := formatStageGraph(plan.GetStages()); err != nil || got != want {
			t.Errorf("resumable %t: got %s (%v), want %s", resumable, got, err, want)
		}
	}
}

func TestReplan_ChangesPlanOnlyForLargeResult(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	writeSparseCSV(t, "a.csv", 9<<30)
	writeSparseCSV(t, "b.csv", 2<<30)
	job := newTwoTableJob(t, "stages: [{sql: 'SELECT few FROM input WHERE id IN (SELECT id FROM b GROUP BY id HAVING count(*) > 1)'}]")
	plan, err := Plan(t.Context(), job, Deps{ClusterSlots: 8, SlotMemoryBytes: 1 << 28})
	if got, want := formatStageGraph(plan.GetStages()), "source, partitions hash[1], replan all[2], source all[2]"; err != nil || got != want {
		t.Fatalf("got %s (%v), want %s", got, err, want)
	}
	for _, stage := range plan.GetStages() {
		stage.Requires = append(stage.Requires, protocol.PlanVersionRequirement())
	}
	job.Plan = plan
	again := func(bytes int64) (tail string) {
		step := ReplanProcessor{Step: plan.GetStages()[2].GetSteps()[0].GetReplan(), Job: job, NewDeps: func(context.Context) Deps { return Deps{} }}
		a := &processor.Attempt{UpstreamInputs: []processor.UpstreamInput{{TotalBytes: bytes}}, ReplaceLaterStages: func(stages []*workpb.StagePlan) { tail = formatStageGraph(stages) }}
		if err := step.Run(t.Context(), a, processor.Input{}, nil); err != nil {
			t.Fatal(err)
		}
		return tail
	}
	if got := again(1 << 20); got != "" {
		t.Errorf("a small result changes the plan to %s", got)
	}
	if got, want := again(2<<30), "partitions forward[2], source, partitions hash[5] hash[4]"; got != want {
		t.Errorf("after a large result: got %s, want %s", got, want)
	}
	writeSparseCSV(t, "a.csv", 8<<30)
	if got := again(2 << 30); got != "" {
		t.Errorf("a plan for other files is taken: %s", got)
	}
}

// A Parquet file is cut at its row groups, unless the job sets a batch size. A table that is read whole
// gets no split points.
func TestSplitPoints_MatchParquetRowGroups(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := db.Exec(t.Context(), "COPY (FROM range(6000) t(id)) TO 'a.parquet' (ROW_GROUP_SIZE 2048)"); err != nil {
		t.Fatal(err)
	}
	for batch, want := range map[string]string{"{}": "[2048 4096] []", "{batches: 2}": "[] []"} {
		spec, err := jobspec.ParseJob([]byte("source: {files: [a.parquet]}\ntables: {b: a.parquet}\nstages: [{sql: FROM input JOIN b USING (id)}]\nbatch: "+batch), "job.yaml")
		if err != nil {
			t.Fatal(err)
		}
		plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec}, Deps{})
		if err != nil {
			t.Fatal(err)
		}
		table := plan.GetStages()[0].GetSteps()[0].GetSql().GetTables()[0].GetFiles()
		if got := fmt.Sprint(plan.GetFragments()[0].GetCuts(), table.GetFragments()[0].GetCuts()); got != want {
			t.Errorf("with batch %s the cuts are %s, want %s", batch, got, want)
		}
	}
}

// A Delta table's log doesn't list row groups, so planning reads the footer of a large file.
func TestSplitPoints_MatchLakeTableRowGroups(t *testing.T) {
	t.Chdir(t.TempDir())
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	const write = `COPY (SELECT md5(i::VARCHAR) AS v FROM range(61440) t(i)) TO 'a.parquet' (ROW_GROUP_SIZE 20480)`
	if err := db.Exec(t.Context(), write); err != nil {
		t.Fatal(err)
	}
	file, err := os.Stat("a.parquet")
	if err != nil {
		t.Fatal(err)
	}
	const columns = `{"type":"struct","fields":[{"name":"v","type":"string","nullable":true,"metadata":{}}]}`
	log := fmt.Sprintf(`{"protocol":{"minReaderVersion":1,"minWriterVersion":2}}
{"metaData":{"id":"t","format":{"provider":"parquet"},"schemaString":%q,"partitionColumns":[]}}
{"add":{"path":"a.parquet","size":%d,"partitionValues":{},"dataChange":true}}
`, columns, file.Size())
	if err := os.CopyFS(".", fstest.MapFS{"_delta_log/00000000000000000000.json": {Data: []byte(log)}}); err != nil {
		t.Fatal(err)
	}
	for batch, want := range map[string]string{"{}": "[20480 40960]", "{batches: 2}": "[]"} {
		spec, err := jobspec.ParseJob([]byte("source: {files: [.]}\nstages: [{sql: FROM input}]\nbatch: "+batch), "job.yaml")
		if err != nil {
			t.Fatal(err)
		}
		plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec}, Deps{})
		if err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(plan.GetFragments()[0].GetCuts()); got != want {
			t.Errorf("with batch %s the cuts are %s, want %s", batch, got, want)
		}
	}
}

// joinGenerated calls the function text for n consecutive numbers, and joins the results with the separator.
func joinGenerated(n int, separator string, text func(int) string) string {
	parts := make([]string, n)
	for i := range parts {
		parts[i] = text(i)
	}
	return strings.Join(parts, separator)
}
