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
	"github.com/millrace/millrace/internal/tests/awkward"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// TestPlans plans the jobs in testdata. Each file holds sections that begin with `-- name --`: the job, the files
// of its source, and finally the expected plan.
func TestPlans(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatal("no golden files", err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txt"), func(t *testing.T) { golden(t, file) })
	}
}

func golden(t *testing.T, file string) {
	data, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	head, want, _ := strings.Cut(string(data), "-- plan --\n")
	t.Chdir(awkward.Folder(t))
	job := unpack(t, head)
	got := planText(t, job)
	if got == want {
		return
	}
	if !*update {
		t.Fatalf("got:\n%s\nwant:\n%s", got, want)
	}
	t.Chdir("/")
	if err := os.WriteFile(mustAbs(file), []byte(head+"-- plan --\n"+got), 0o644); err != nil {
		t.Fatal(err)
	}
}

// here is the package's folder. It is saved before any test changes the working directory.
var here, _ = os.Getwd()

func mustAbs(file string) string { return filepath.Join(here, file) }

// unpack writes the input files of a golden file, and returns its job.
func unpack(t *testing.T, head string) (job string) {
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
		if err := os.WriteFile(name, []byte(expand(body)), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return job
}

// expand repeats each line that ends in ` *N` N times, to make files that are large enough to be cut. In such a
// line, \n stands for a newline.
func expand(body string) string {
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

func planText(t *testing.T, job string) string {
	t.Helper()
	spec, err := jobspec.ParseJob([]byte(job), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	folder, _ := os.Getwd()
	plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec, JobId: "job"}, Deps{Functions: functions(t), Threads: 2})
	text := ""
	var failed *processor.Failure
	switch {
	case errors.As(err, &failed):
		text = "error: " + failed.Error() + "\n"
	case err != nil:
		t.Fatal(err)
	default:
		text = show(plan)
	}
	return strings.ReplaceAll(text, folder+"/", "")
}

// TestSmallSources checks that the planner samples every one of many small files, and not only some.
func TestSmallSources(t *testing.T) {
	t.Chdir(awkward.Folder(t))
	for i := range 300 {
		value := "1"
		if i == 100 {
			value = "x"
		}
		if err := os.WriteFile(fmt.Sprintf("%03d.csv", i), []byte("a\n"+value+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	got := planText(t, "source: {files: ['*.csv']}\nstages: [{sql: SELECT a FROM input}]\n")
	if !strings.HasPrefix(got, "csv: a VARCHAR\n") {
		t.Errorf("planned from a part of the files:\n%.200s", got)
	}
}

// The query that filters files by their folders has an extra column for each file's index. That column must not
// hide a folder column, whatever the folder is called.
func TestFoldersOfAnyName(t *testing.T) {
	t.Chdir(awkward.Folder(t))
	unpack(t, "-- place=1/a.csv --\nn\n1\n-- place=2/a.csv --\nn\n2\n")
	got := planText(t, "source: {files: ['*/a.csv']}\nstages: [{sql: FROM input WHERE place = 1}]\n")
	if !strings.Contains(got, "place=1/a.csv") || strings.Contains(got, "place=2/a.csv") {
		t.Errorf("the wrong files are read:\n%s", got)
	}
}

// show formats a plan in a readable form.
func show(p *workpb.Plan) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s: %s\n", word(p.GetFormat()), columnText(p.GetColumns()))
	if c := p.GetCsv(); c != nil {
		fmt.Fprintf(&b, "  delimiter %q quote %q escape %q header %v\n", c.GetDelimiter(), c.GetQuote(), c.GetEscape(), c.GetHeader())
	}
	for _, f := range p.GetFragments() {
		unit := strings.ToLower(strings.TrimPrefix(f.GetUnit().String(), "UNIT_"))
		if f.GetNumbered() {
			unit = "numbered records"
		}
		fmt.Fprintf(&b, "  %s %d %s%s", f.GetPath(), f.GetExtent(), unit, flagText(f.GetWhole(), " whole"))
		if n := len(f.GetCuts()); n > 0 {
			fmt.Fprintf(&b, ", %d cuts at %v", n, f.GetCuts()[:min(n, 4)])
		}
		b.WriteString("\n")
	}
	for _, s := range p.GetStages() {
		showStage(&b, s)
	}
	fmt.Fprintf(&b, "result %s: %s\n", word(p.GetResultFormat()), columnText(p.GetResultColumns()))
	for _, n := range p.GetNotes() {
		fmt.Fprintf(&b, "note: %s\n", n.GetText())
	}
	return b.String()
}

func showStage(b *strings.Builder, s *workpb.StagePlan) {
	cut := s.GetCut()
	fmt.Fprintf(b, "stage %s: %s %s, cut %s", s.GetName(), strings.ToLower(strings.TrimPrefix(s.GetInput().String(), "STAGE_INPUT_")),
		word(s.GetInputFormat()), strings.ToLower(strings.TrimPrefix(cut.GetRule().String(), "CUT_RULE_")))
	fmt.Fprintf(b, "%s%s%s\n", flagText(cut.GetSize() > 0, fmt.Sprintf(" %d", cut.GetSize())),
		flagText(cut.GetMaxFiles() > 0, fmt.Sprintf(" max files %d", cut.GetMaxFiles())), flagText(cut.GetWholeFiles(), " whole files"))
	fmt.Fprintf(b, "  reason: %s\n", s.GetReason())
	for _, step := range s.GetSteps() {
		fmt.Fprintf(b, "  %s\n", stepText(step))
	}
	if s.GetCombine() != nil {
		fmt.Fprintf(b, "  combine: %s\n", stepText(s.GetCombine()))
	}
	if c := s.GetCalls(); c != nil {
		fmt.Fprintf(b, "  calls: step %d%s\n", c.GetStep(), flagText(c.GetMayStop(), ", may stop"))
	}
	if s.PrefixLimit != nil {
		fmt.Fprintf(b, "  ends after: %d records\n", s.GetPrefixLimit())
	}
	fmt.Fprintf(b, "  output %s, requires %v\n", strings.ToLower(strings.TrimPrefix(s.GetOutput().String(), "OUTPUT_KIND_")), s.GetRequires())
}

func stepText(step *workpb.Step) string {
	switch p := step.GetProcessor().(type) {
	case *workpb.Step_Sql:
		return fmt.Sprintf("sql over (%s)%s: %s\n    gives (%s)", columnText(p.Sql.GetColumns()),
			flagText(len(p.Sql.GetMembers()) > 0, fmt.Sprintf(" and all members of %q", p.Sql.GetMembers())), p.Sql.GetQuery(), columnText(p.Sql.GetResult()))
	case *workpb.Step_Command:
		o := p.Command.GetOptions()
		return fmt.Sprintf("command %q: %s to %s", p.Command.GetArgv(), word(o.GetInputFormat()), word(o.GetOutputFormat()))
	case *workpb.Step_Python:
		return fmt.Sprintf("python %s: batches %v%s%s", p.Python.GetFunction(), p.Python.GetOptions().GetBatches(),
			flagText(p.Python.GetJson(), ", as JSON"), flagText(len(p.Python.GetColumns()) > 0, ", as ("+columnText(p.Python.GetColumns())+")"))
	case *workpb.Step_Unite:
		return "unite"
	case *workpb.Step_Blank:
		return fmt.Sprintf("blank%s %q", flagText(p.Blank.GetOthers(), " all but"), p.Blank.GetNames())
	case *workpb.Step_Read:
		return fmt.Sprintf("read (%s)%s", columnText(p.Read.GetColumns()), flagText(p.Read.GetProgram(), " of a program"))
	case *workpb.Step_Function:
		return fmt.Sprintf("function %s: %s", p.Function.GetName(), strings.ToLower(strings.TrimPrefix(p.Function.GetPhase().String(), "FUNCTION_PHASE_")))
	case *workpb.Step_Commit:
		return "commit: " + strings.ToLower(strings.TrimPrefix(p.Commit.GetPhase().String(), "COMMIT_PHASE_"))
	case *workpb.Step_Encode:
		return fmt.Sprintf("encode %s%s", word(p.Encode.GetFormat()), flagText(p.Encode.GetHeader(), " with header"))
	}
	return "nothing"
}

func word(f pb.Format) string { return strings.ToLower(strings.TrimPrefix(f.String(), "FORMAT_")) }

func flagText(set bool, text string) string {
	if set {
		return text
	}
	return ""
}

func columnText(columns []*workpb.Column) string {
	list := make([]string, len(columns))
	for i, c := range columns {
		list[i] = c.GetName() + " " + c.GetType()
	}
	return strings.Join(list, ", ")
}
