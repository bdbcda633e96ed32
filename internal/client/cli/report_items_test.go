package cli

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var reportItemRowPattern = regexp.MustCompile(`<td><span class="state (\w+)">.*?<b>\D*(\d+).*?<td class="n">([^<]*)`)

// The job's code logs each of its calls. The attempts in the report must match that log.
func TestHTMLReport_ListsItemsWithAttempts(t *testing.T) {
	longtest.SkipCostly(t)
	t.Parallel()
	const script = `read n; echo $n >>calls; case $n in 500|501) exit 3;; 507) ! mkdir seen;; esac`
	files := map[string]string{"moody.sh": script, "each.sh": `echo $1 | sh moody.sh`}
	for _, n := range []string{"499", "500", "501", "502", "507"} {
		files["in"+n+".txt"] = n + "\n"
	}
	for _, stage := range []string{
		"function: moody", "python: moody.py:each", "python: moody.py:waits",
		"{command: 'sh each.sh {}', command_options: {each_line: true}}", "command: sh moody.sh\nbatch: {files: 1}",
	} {
		t.Run(stage, func(t *testing.T) {
			w := newFlakyFunctionWorkspace(t, "source: {files: ['in*']}\nstages:\n- "+stage+"\n", files)
			got := w.run("", "run", "job.yaml", "--retries", "2", "--max-bad", "2", "--json")
			html := w.run("", "report", w.parseSummary(got).GetJob().GetId(), "-o", "-").stdout
			top, _, _ := strings.Cut(html, `id="timeline"`)
			calls, states, retries := w.callCountsByRecord(), map[int]string{}, 0
			for _, row := range reportItemRowPattern.FindAllStringSubmatch(top, -1) {
				n, _ := strconv.Atoi(row[2])
				if states[n] += row[1]; row[3] != strconv.Itoa(calls[n]) {
					t.Errorf("%d shows %s attempts, and had %d", n, row[3], calls[n])
				}
				retries += calls[n] - 1
			}
			if states[500] != "failed" || states[501] != "failed" || states[507] != "retried" {
				t.Fatalf("the rows are %v\n%s", states, got.stderr)
			}
			for _, want := range []string{"Partly done", "2 failed, 1 retried, 2 done.", fmt.Sprintf(`Retries<dd class="value">%d `, retries)} {
				if !strings.Contains(top, want) {
					t.Errorf("the report lacks %q\n%s", want, got.stderr)
				}
			}
		})
	}
}
