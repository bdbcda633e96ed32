//go:build unix

package e2e

import (
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/corpus"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// newRepoRootEnv returns a world whose processes run in the repository's root, as the examples expect.
func newRepoRootEnv(t *testing.T) *testEnv {
	t.Helper()
	w := newParallelEnv(t, nil)
	root, err := filepath.Abs("../../..")
	if err != nil {
		t.Fatal(err)
	}
	w.dir = root
	return w
}

func TestExample_WordcountCountsWords(t *testing.T) {
	w := newRepoRootEnv(t)
	texts, err := filepath.Glob("../../../examples/wordcount/*.txt")
	if err != nil || len(texts) == 0 {
		t.Fatalf("no texts: %v", err)
	}
	counts, each := map[string]int{}, ""
	for _, path := range texts {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		words := strings.Fields(string(data))
		for _, word := range words {
			counts[word]++
		}
		each += fmt.Sprintln(len(words))
	}
	w.wantSuccess(w.run("run", "-q", "examples/wordcount/job.yaml"), each)

	var lines []string
	for word, n := range counts {
		lines = append(lines, fmt.Sprintf("%s,%d\n", csvField(word), n))
	}
	slices.SortFunc(lines, func(a, b string) int { return strings.Compare(firstCSVField(a), firstCSVField(b)) })
	w.binary = wordcountBinary
	got := w.run("run", "-q", "--function", "words", "--output-format", "csv", "examples/wordcount/*.txt")
	w.wantSuccess(got, "key,value\n"+strings.Join(lines, ""))
}

func csvField(text string) string {
	if strings.ContainsAny(text, ",\"") {
		return `"` + strings.ReplaceAll(text, `"`, `""`) + `"`
	}
	return text
}

// firstCSVField returns the first field of a CSV line.
func firstCSVField(line string) string {
	return strings.ReplaceAll(strings.Trim(line[:strings.LastIndexByte(line, ',')], `"`), `""`, `"`)
}

func TestExample_LogsTotalsRequestsByStatus(t *testing.T) {
	needSQL(t)
	w := newRepoRootEnv(t)
	w.wantSuccess(w.run("run", "-q", "examples/logs/job.yaml"),
		"status,requests,bytes\n200,3,30720\n201,1,77\n304,1,0\n404,1,312\n500,1,98\n")
}

func TestExample_OrdersTotalsRevenueByCountry(t *testing.T) {
	needSQL(t)
	w := newRepoRootEnv(t)
	for _, partitions := range []string{"0", "3"} {
		w.wantSuccess(w.run("run", "-q", "--partitions", partitions, "examples/orders/job.yaml"), "country,orders,revenue\nIT,8,767\nGB,6,675\nAT,5,553\nHU,1,68\n")
	}
}

func TestExample_BillionRowsMatchesSamples(t *testing.T) {
	t.Parallel()
	needSQL(t)
	folder := corpus.Path(t, "1brc")
	job, err := filepath.Abs("../../../examples/1brc/job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	samples, err := filepath.Glob(filepath.Join(folder, "*.txt"))
	if err != nil || len(samples) == 0 {
		t.Fatalf("no samples: %v", err)
	}
	for _, sample := range samples {
		t.Run(filepath.Base(sample), func(t *testing.T) {
			w := newParallelEnv(t, nil)
			for _, suffix := range []string{".txt", ".out"} {
				data, err := os.ReadFile(strings.TrimSuffix(sample, ".txt") + suffix)
				if err != nil {
					t.Fatal(err)
				}
				w.write("measurements"+suffix, string(data))
			}
			want := strings.TrimRight(w.read("measurements.out"), "\n") + "\n"
			w.wantSuccess(w.run("run", "-q", job), want)
			w.wantSuccess(w.run("run", "-q", "--batch", "2KiB", job), want)
		})
	}
}

func TestExample_ClassicWaitsAndPrintsAllRecords(t *testing.T) {
	longtest.SkipCostly(t)
	w := newRepoRootEnv(t)
	var want strings.Builder
	for i := range 10_000 {
		fmt.Fprintln(&want, i)
	}
	started := time.Now()
	got := w.run("run", "--slots", "2", "--json", "examples/classic/job.yaml")
	w.wantSuccess(got, want.String())
	// The job needs at least 10 s: a delay of 5 s, plus 10 batches of 1 s on 2 slots.
	if took := time.Since(started); took < 10*time.Second {
		t.Errorf("it took %v", took)
	}
	if s := w.parseSummary(got.stderr).GetJob().GetStats(); s.GetBatchesDone() != 10 || s.GetCounters().GetRecordsIn() != 10_000 || s.GetRecordsPerSecond() > 1000 {
		t.Errorf("%+v", s)
	}
}

func TestExample_GradientMatchesLeastSquares(t *testing.T) {
	// The test needs SQL support, because DuckDB detects the CSV columns.
	needSQL(t)
	w := newRepoRootEnv(t)
	w.binary = gradientBinary
	got := w.run("run", "-q", "--output-format", "json", "examples/gradient/job.yaml")
	again := w.run("run", "-q", "--output-format", "json", "examples/gradient/job.yaml")
	w.wantSuccess(again, got.stdout) // the result is identical, to the last bit
	models := parseJSONLines(t, got.stdout)
	if len(models) != 1 {
		t.Fatalf("%+v", got)
	}
	a, b := parseFloat(t, models[0]["slope"]), parseFloat(t, models[0]["intercept"])
	slope, intercept := leastSquares(t, "../../../examples/gradient/points.csv")
	if math.Abs(a-slope) > 0.05 || math.Abs(b-intercept) > 0.05 {
		t.Errorf("y = %.3f x + %.3f, not %.3f x + %.3f", a, b, slope, intercept)
	}
	if n := parseFloat(t, models[0]["points"]); n != 400 {
		t.Errorf("%v points", n)
	}
}

func parseFloat(t *testing.T, v any) float64 {
	t.Helper()
	n, err := strconv.ParseFloat(fmt.Sprint(v), 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// leastSquares returns the line that fits the points best.
func leastSquares(t *testing.T, path string) (slope, intercept float64) {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	var n, sx, sy, sxx, sxy float64
	for _, line := range strings.Split(strings.TrimSpace(string(data)), "\n")[1:] {
		first, second, _ := strings.Cut(line, ",")
		x, y := parseFloat(t, first), parseFloat(t, second)
		n, sx, sy, sxx, sxy = n+1, sx+x, sy+y, sxx+x*x, sxy+x*y
	}
	slope = (n*sxy - sx*sy) / (n*sxx - sx*sx)
	return slope, (sy - slope*sx) / n
}

func TestExample_WarmPythonProgramAddsLengths(t *testing.T) {
	if err := exec.Command("python3", "-c", "import pyarrow").Run(); err != nil {
		t.Skipf("SKIPPED: no Python with pyarrow: %v", err)
	}
	w := newRepoRootEnv(t)
	args := []string{"run", "-q", "--warm", "--command", "python3 examples/python/lengths.py", "--output-format", "csv", "examples/wordcount/*.txt"}
	got := w.run(args...)
	var want strings.Builder
	want.WriteString("line,filename,offset,length\n")
	texts, err := filepath.Glob(w.path("examples/wordcount/*.txt"))
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range texts {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		path = "examples/wordcount/" + filepath.Base(path) // the path as the job names it
		offset := 0
		for line := range strings.Lines(string(data)) {
			text := strings.TrimSuffix(line, "\n")
			fmt.Fprintf(&want, "%s,%s,%d,%d\n", csvField(text), path, offset, len([]rune(text)))
			offset += len(line)
		}
	}
	w.wantSuccess(got, want.String())
}

func TestExample_PythonFunctionParsesAccessLog(t *testing.T) {
	if err := exec.Command("python3", "--version").Run(); err != nil {
		t.Skipf("SKIPPED: no Python: %v", err)
	}
	w := newRepoRootEnv(t)
	got := w.run("run", "-q", "--format", "lines", "--output-format", "json", "--python", "examples/python/accesslog.py:parse", "examples/logs/*.log")
	if first, _, _ := strings.Cut(got.stdout, "\n"); first != `{"host":"10.0.0.7","seen":"2026-03-12T10:00:01Z","path":"/index.html","status":200}` || strings.Count(got.stdout, "\n") != 7 {
		t.Errorf("%+v", got)
	}
	needSQL(t)
	w.wantSuccess(w.run("run", "-q", "examples/python/job.yaml"),
		"host,errors,last\n10.0.0.3,1,2026-03-12 07:31:14-02:30\n10.0.0.7,1,2026-03-12 07:30:02-02:30\n")
}

func TestExample_SensorsStreamMatchesBatchJob(t *testing.T) {
	needSQL(t)
	w := newRepoRootEnv(t)
	job, err := os.ReadFile("../../../examples/sensors/job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	// Run the same job again, this time over files that already exist.
	files := filepath.Join(t.TempDir(), "files.yaml")
	if err := os.WriteFile(files, []byte(strings.Replace(string(job), "follow: {}", "", 1)), 0o644); err != nil {
		t.Fatal(err)
	}
	want := w.run("run", "-q", files)
	if lines := strings.Count(want.stdout, "\n"); lines != 1+2*4 {
		t.Fatalf("two sensors in 20 minutes have %d lines", lines)
	}
	w.wantSuccess(w.run("run", "-q", "--dry-run", "examples/sensors/job.yaml"), want.stdout)
}

func TestExample_AlertFiresAndResolves(t *testing.T) {
	needSQL(t)
	w := newRepoRootEnv(t)
	got := w.run("run", "-q", "--dry-run", "examples/alert/job.yaml")
	alerts := regexp.MustCompile(`"status":"(\w+)".*?"service":"(\w+)".*?"since":"(.*?)"`).FindAllStringSubmatch(got.stdout, -1)
	if len(alerts) != 2 || alerts[0][1] != "firing" || alerts[1][1] != "resolved" || alerts[0][2] != "search" || alerts[1][3] != "2026-03-01T08:03:00Z" {
		t.Errorf("%+v", got)
	}
}

func TestExample_DigestCountsLines(t *testing.T) {
	w := newRepoRootEnv(t)
	cmd := w.command("run", "-q", "examples/digest/job.yaml")
	cmd.Stdin = strings.NewReader("b\na\nb\nc\nb\na\n")
	w.wantSuccess(w.runCommand(cmd), "      3 b\n      2 a\n      1 c\n")
}
