//go:build cgo

package planner

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/testenv"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// TestPlan_MatchesGoldenFiles plans the jobs in testdata. Each file holds sections that begin with `-- name --`: the
// job, the files of its source, and finally the expected plan.
func TestPlan_MatchesGoldenFiles(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatal("no golden files", err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txt"), func(t *testing.T) { runGoldenFile(t, file) })
	}
}

func runGoldenFile(t *testing.T, file string) {
	data, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	head, want, _ := strings.Cut(string(data), "-- plan --\n")
	t.Chdir(testenv.NewWorkingDir(t))
	job := writeInputFiles(t, head)
	got := planJobAsText(t, job)
	if got == want {
		return
	}
	if !*update {
		t.Fatalf("got:\n%s\nwant:\n%s", got, want)
	}
	t.Chdir("/")
	if err := os.WriteFile(packageFilePath(file), []byte(head+"-- plan --\n"+got), 0o644); err != nil {
		t.Fatal(err)
	}
}

// packageDir is the package's folder. It is saved before any test changes the working directory.
var packageDir, _ = os.Getwd()

func packageFilePath(file string) string { return filepath.Join(packageDir, file) }

// writeInputFiles writes the input files of a golden file, and returns its job.
func writeInputFiles(t *testing.T, head string) (job string) {
	t.Helper()
	for _, section := range strings.Split("\n"+head, "\n-- ")[1:] {
		name, body, _ := strings.Cut(section, " --\n")
		if name == "job" {
			job = body
			continue
		}
		if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(name, []byte(expandRepeatedLines(body)), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return job
}

// expandRepeatedLines repeats each line that ends in ` *N` N times, to make files that are large enough to be cut. In
// such a line, \n stands for a newline.
func expandRepeatedLines(body string) string {
	var out strings.Builder
	for line := range strings.Lines(body + "\n") {
		var n int
		text, times, _ := strings.Cut(line, " *")
		if _, err := fmt.Sscanf(times, "%d\n", &n); err == nil {
			line = strings.Repeat(strings.ReplaceAll(text, `\n`, "\n")+"\n", n)
		}
		out.WriteString(line)
	}
	return strings.TrimSuffix(out.String(), "\n")
}

func planJobAsText(t *testing.T, job string) string {
	t.Helper()
	spec, err := jobspec.ParseJob([]byte(job), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	folder, _ := os.Getwd()
	plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec, JobId: "job"}, Deps{GoFunctions: newTestFunctionRegistry(t), Threads: 2})
	text := ""
	var failed *processor.Failure
	switch {
	case errors.As(err, &failed):
		text = "error: " + failed.Error() + "\n"
	case err != nil:
		t.Fatal(err)
	default:
		text = formatPlan(plan)
	}
	return strings.ReplaceAll(text, folder+"/", "")
}

// TestSchemaInference_SamplesEverySmallFile checks that the planner samples every one of many small files, and not only
// some.
func TestSchemaInference_SamplesEverySmallFile(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	for i := range 300 {
		value := "1"
		if i == 100 {
			value = "x"
		}
		if err := os.WriteFile(fmt.Sprintf("%03d.csv", i), []byte("a\n"+value+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	got := planJobAsText(t, "source: {files: ['*.csv']}\nstages: [{sql: SELECT a FROM input}]\n")
	if !strings.HasPrefix(got, "csv: a VARCHAR\n") {
		t.Errorf("planned from a part of the files:\n%.200s", got)
	}
}

// The query that filters files by their folders has an extra column for each file's index. That column must not
// hide a folder column, whatever the folder is called.
func TestFilePruning_AcceptsAnyPartitionColumnName(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	writeInputFiles(t, "-- place=1/a.csv --\nn\n1\n-- place=2/a.csv --\nn\n2\n")
	got := planJobAsText(t, "source: {files: ['*/a.csv']}\nstages: [{sql: FROM input WHERE place = 1}]\n")
	if !strings.Contains(got, "place=1/a.csv") || strings.Contains(got, "place=2/a.csv") {
		t.Errorf("the wrong files are read:\n%s", got)
	}
}

// formatPlan formats a plan in a readable form.
func formatPlan(p *workpb.Plan) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s: %s\n", shortFormatName(p.GetFormat()), formatColumns(p.GetColumns()))
	if c := p.GetCsv(); c != nil {
		fmt.Fprintf(&b, "  delimiter %q quote %q escape %q header %v\n", c.GetDelimiter(), c.GetQuote(), c.GetEscape(), c.GetHeader())
	}
	for _, f := range p.GetFragments() {
		unit := strings.ToLower(strings.TrimPrefix(f.GetUnit().String(), "UNIT_"))
		if f.GetNumbered() {
			unit = "numbered records"
		}
		fmt.Fprintf(&b, "  %s %d %s%s", f.GetPath(), f.GetExtent(), unit, textIf(f.GetWhole(), " whole"))
		if n := len(f.GetCuts()); n > 0 {
			fmt.Fprintf(&b, ", %d cuts at %v", n, f.GetCuts()[:min(n, 4)])
		}
		b.WriteString("\n")
	}
	for _, s := range p.GetStages() {
		writeStageText(&b, s)
	}
	fmt.Fprintf(&b, "result %s: %s\n", shortFormatName(p.GetResultFormat()), formatColumns(p.GetResultColumns()))
	for _, n := range p.GetNotes() {
		fmt.Fprintf(&b, "note: %s\n", n.GetText())
	}
	return b.String()
}

func writeStageText(b *strings.Builder, s *workpb.StagePlan) {
	cut := s.GetCut()
	fmt.Fprintf(b, "stage %s: %s %s, cut %s", s.GetName(), strings.ToLower(strings.TrimPrefix(s.GetInput().String(), "STAGE_INPUT_")),
		shortFormatName(s.GetInputFormat()), strings.ToLower(strings.TrimPrefix(cut.GetRule().String(), "CUT_RULE_")))
	fmt.Fprintf(b, "%s%s%s\n", textIf(cut.GetSize() > 0, fmt.Sprintf(" %d", cut.GetSize())),
		textIf(cut.GetMaxFiles() > 0, fmt.Sprintf(" max files %d", cut.GetMaxFiles())), textIf(cut.GetWholeFiles(), " whole files"))
	fmt.Fprintf(b, "  reason: %s\n", s.GetReason())
	for _, step := range s.GetSteps() {
		fmt.Fprintf(b, "  %s\n", formatStep(step))
	}
	if s.GetCombine() != nil {
		fmt.Fprintf(b, "  combine: %s\n", formatStep(s.GetCombine()))
	}
	if c := s.GetCalls(); c != nil {
		fmt.Fprintf(b, "  calls: step %d%s\n", c.GetStep(), textIf(c.GetMayStop(), ", may stop"))
	}
	if s.PrefixLimit != nil {
		fmt.Fprintf(b, "  ends after: %d records\n", s.GetPrefixLimit())
	}
	fmt.Fprintf(b, "  output %s, requires %v\n", strings.ToLower(strings.TrimPrefix(s.GetOutput().String(), "OUTPUT_KIND_")), s.GetRequires())
}

func formatStep(step *workpb.Step) string {
	switch p := step.GetProcessor().(type) {
	case *workpb.Step_Sql:
		return fmt.Sprintf("sql over (%s)%s: %s\n    gives (%s)", formatColumns(p.Sql.GetColumns()),
			textIf(len(p.Sql.GetMembers()) > 0, fmt.Sprintf(" and all members of %q", p.Sql.GetMembers())), p.Sql.GetQuery(), formatColumns(p.Sql.GetResult()))
	case *workpb.Step_Command:
		o := p.Command.GetOptions()
		return fmt.Sprintf("command %q: %s to %s", p.Command.GetArgv(), shortFormatName(o.GetInputFormat()), shortFormatName(o.GetOutputFormat()))
	case *workpb.Step_Python:
		return fmt.Sprintf("python %s: batches %v%s%s", p.Python.GetFunction(), p.Python.GetOptions().GetBatches(),
			textIf(p.Python.GetJson(), ", as JSON"), textIf(len(p.Python.GetColumns()) > 0, ", as ("+formatColumns(p.Python.GetColumns())+")"))
	case *workpb.Step_Unite:
		return "unite"
	case *workpb.Step_Blank:
		return fmt.Sprintf("blank%s %q", textIf(p.Blank.GetOthers(), " all but"), p.Blank.GetNames())
	case *workpb.Step_Read:
		return fmt.Sprintf("read (%s)%s", formatColumns(p.Read.GetColumns()), textIf(p.Read.GetProgram(), " of a program"))
	case *workpb.Step_Function:
		return fmt.Sprintf("function %s: %s", p.Function.GetName(), strings.ToLower(strings.TrimPrefix(p.Function.GetPhase().String(), "FUNCTION_PHASE_")))
	case *workpb.Step_Commit:
		return "commit: " + strings.ToLower(strings.TrimPrefix(p.Commit.GetPhase().String(), "COMMIT_PHASE_"))
	case *workpb.Step_Encode:
		return fmt.Sprintf("encode %s%s", shortFormatName(p.Encode.GetFormat()), textIf(p.Encode.GetHeader(), " with header"))
	}
	return "nothing"
}

func shortFormatName(f pb.Format) string {
	return strings.ToLower(strings.TrimPrefix(f.String(), "FORMAT_"))
}

func textIf(set bool, text string) string {
	if set {
		return text
	}
	return ""
}

func formatColumns(columns []*workpb.Column) string {
	list := make([]string, len(columns))
	for i, c := range columns {
		list[i] = c.GetName() + " " + c.GetType()
	}
	return strings.Join(list, ", ")
}
