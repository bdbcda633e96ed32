//go:build linux && cgo

package e2e

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"
)

const revenueJob = `name: Revenue by country
source: {files: [orders/*.txt]}
stages:
  - name: parse
    command: sh %q {}
    command_options: {output_format: csv}
    columns: country VARCHAR, price INTEGER
  - name: revenue
    sql: SELECT country, sum(price) AS revenue FROM input GROUP BY country ORDER BY revenue DESC
`

// writeOrders writes the files for a job over orders. The last third of the job waits until the file "go" exists.
// In each input file, the revenue for Japan adds up to 3,000.
func (w *testEnv) writeOrders() (files int) {
	files, pace := 9, ""
	if *picturesDir != "" {
		files, pace = 90, "sleep 0.$(shuf -n 1 -i 25-99)"
	}
	for i := range files {
		w.write(fmt.Sprintf("orders/%d-%02d.txt", 2024+3*i/files, i), strings.Repeat("Japan 30\nBrazil 22\nKenya 17\nNorway 9\n", 100))
	}
	w.write("parse.sh", pace+`
case ${1##*/} in 2026-*) until [ -e "${1%/*}/../go" ]; do sleep 0.2; done; esac
echo "read ${1##*/}" >&2
tr ' ' , <"$1"`)
	w.write("revenue.yaml", fmt.Sprintf(revenueJob, w.path("parse.sh")))
	return files
}

func TestBrowser_ShowsAndControlsJobsAndWorkers(t *testing.T) {
	w := newParallelEnv(t, nil)
	b, c := w.newBrowser(), w.newCluster(0)
	for _, name := range []string{"node1", "node2", "node3"} {
		c.startWorker(name, "--slots", "2")
		c.awaitWorkerReady(name)
	}
	link := c.startWebOnLoopback()
	s := &clusterTab{b, c, link, b.openLink(link)}
	s.testRunningJob()
	s.testHostileJobs()
	stream := s.testStreamPage()
	s.testListPages()
	s.testCrossSiteAttacks(stream)
	s.testCancel(stream)
	s.testWorkerActions()
	s.testWorkerPages()
	s.testLocalRun()
}

// The demo's report is the README's first picture.
func TestBrowser_ShowsDemoTimeline(t *testing.T) {
	w := newParallelEnv(t, nil)
	b := w.newBrowser()
	if got := w.runCommand(w.demoCommand(millraceBinary)); got.status != 0 {
		t.Fatalf("%+v", got)
	}

	b.open((&url.URL{Scheme: "file", Path: w.path("report.html")}).String())
	b.awaitText("#timeline", "worker1", "worker2", "worker3", "worker4")
	if *picturesDir != "" {
		b.do(chromedp.EmulateViewport(900, 852))
		png, err := chromedp.Run(b.ctx, chromedp.ScreenshotScale(chromedp.CSS("#timeline"), 2))
		b.must(nil, err)
		b.must(nil, os.WriteFile(filepath.Join(*picturesDir, "demo-timeline.png"), png, 0o644))
	}
}

// clusterTab is a browser tab that shows a cluster's web pages.
type clusterTab struct {
	*browserTab
	c          *cluster
	link, root string
}

func (s *clusterTab) openJob(id string) { s.open(s.root + "jobs/" + id) }

// clickAndAwaitAudit clicks an action's button, and waits until the action appears in the audit log.
func (s *clusterTab) clickAndAwaitAudit(action, call, what string) {
	s.Helper()
	s.clickAction(action)
	s.c.waitForLog(s.c.coordinator, "msg=audit", "call="+call, what, "result=OK")
}

func (s *clusterTab) wantPaused(id string, want bool) {
	s.Helper()
	if got := s.c.job(id).GetPaused(); got != want {
		s.Fatalf("paused is %v:\n%s", got, s.eval("document.body.innerText"))
	}
}

func (s *clusterTab) testRunningJob() {
	files := s.writeOrders()
	id := s.c.submitAsync("revenue.yaml", "--batch", "1files")
	s.c.eventually("two thirds are done", func() bool { return s.c.job(id).GetStats().GetItems().GetDone() >= int64(files*2/3) })
	s.openJob(id)
	s.awaitText("main[data-state=running] #strip svg")
	s.awaitText("#timeline", "node")
	s.awaitText("#items", "Running", "2026-")
	s.awaitText("#plan", "parse", "revenue")
	s.awaitText("#spec", "sum(price) AS revenue")
	s.auditPage("job")
	s.clickAndAwaitAudit("pause", "PauseJob", id)
	s.wantPaused(id, true)
	s.clickAndAwaitAudit("resume", "ResumeJob", id)
	s.wantPaused(id, false)

	s.eval("(window.field = document.querySelector('input[name=q]'), field.focus(), field.value = 'typed')")
	s.write("go", "")
	s.awaitText("main[data-state=done] #result", "Japan", fmt.Sprint(3000*files))
	s.awaitCondition("document.activeElement == field && field.value == 'typed'")
	s.auditPage("done")
}

// testHostileJobs checks that pages are safe from script injection. It uses jobs with scripts in their names, file
// names, errors, output, records and results.
func (s *clusterTab) testHostileJobs() {
	s.writeHostileInput()
	failed, bad := s.c.submitAsync(hostileJob("--max-bad", "0")...), s.c.submitAsync(hostileJob("--max-bad", "1")...)
	s.c.awaitJobEnd(failed, "failed")
	s.c.awaitJobEnd(bad, "partial")
	for _, id := range []string{failed, bad} {
		s.c.eventually("the output is stored", func() bool { return strings.Contains(s.run("logs", id).stdout, "said") })
	}
	s.openJob(failed)
	s.awaitText("main[data-state=failed]", "status 3", hostileFile)
	s.awaitText("#output", "said "+hostileHTML)
	s.auditPage("failed")
	s.clickAndAwaitAudit("retry", "RetryJob", failed)
	s.c.awaitJobEnd(failed, "failed")

	s.open(s.root + "jobs/" + failed + "/logs")
	s.awaitText("body", "said "+hostileHTML)
	s.open(s.root + "bad")
	s.awaitText("main", "status 3")
	s.auditPage("bad")

	s.wantSuccess(s.run("report", bad), bad+".html\n")
	s.open((&url.URL{Scheme: "file", Path: s.path(bad + ".html")}).String())
	s.awaitText("#result", hostileHTML)
	s.awaitText("#bad", hostileFile)
	s.awaitText("#items", "Failed", "status 3")
	s.awaitText("#output", "said "+hostileHTML)
	s.awaitCondition("!document.querySelector('script, form') && performance.getEntriesByType('resource').length == 0")
	s.auditPage("report")
	s.open(s.root)
	s.awaitText("main", hostileHTML)
	s.auditPage("attention")
	s.run("rm", failed, bad)
}

func (s *clusterTab) testStreamPage() (id string) {
	s.write("clicks.csv", "ts,page\n2026-03-01 08:00:10,a\n2026-03-01 08:01:10,b\n2026-03-01 08:02:10,a\n")
	id = s.c.submitAsync("--name", "Clicks per minute", "--follow", "clicks.csv", "-o", "clicks/",
		"--sql", "SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, count(*) AS n FROM input GROUP BY ALL")
	s.c.eventually("the stream reports", func() bool { return s.c.job(id).GetStats().GetStream().GetWatermark() != nil })
	s.openJob(id)
	s.awaitText("main[data-state=running]", "clicks.csv", "Closed up to 1 Mar 2026")
	s.awaitText("#head", "output")
	s.auditPage("stream")
	return id
}

func (s *clusterTab) testListPages() {
	s.open(s.root + "cluster")
	s.awaitText("main", "node1", "node3")
	s.auditPage("cluster")
	s.open(s.root)
	s.awaitText("main", "Clicks per minute", "Revenue by country")
	s.search("clicks")
	s.awaitText("main", "Clicks per minute")
	s.awaitCondition("location.search.includes('q=clicks') && !document.body.innerText.includes('Revenue')")
}

func (s *clusterTab) testCrossSiteAttacks(id string) {
	// This attacker's server runs on another port of the same host, and even knows both keys.
	attacker := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if sent := r.Header.Get("Cookie") + r.Referer(); sent != "" && r.URL.Path != "/favicon.ico" {
			s.Errorf("another port gets %s", sent)
		}
		fmt.Fprintf(w, `<html><form method=post action="%sjobs/%s/pause"><input name=key value=%s></form>`, s.root, id, path.Base(s.link))
	}))
	defer attacker.Close()
	s.navigateByScript("location = %q", attacker.URL+"/"+path.Base(s.root)+"/")
	if got := s.eval(fmt.Sprintf("fetch(%q).then(r => r.text(), () => 'refused ' + localStorage.length)", s.root)); got != "refused 0" {
		s.Errorf("another origin reads %.200s", got)
	}
	s.navigateByScript("document.forms[0].submit()")
	s.awaitText("body", "another site")
	s.open(strings.Replace(s.root, "127.0.0.1", "attacker.example", 1))
	s.awaitText("body", "use the address")

	// Without the key, the page asks the user to open the link that the command has printed.
	s.openJob(id)
	s.eval("localStorage.clear()")
	s.clickAction("pause")
	s.awaitText("main", "only shows")
	s.wantPaused(id, false)
	s.navigateByScript("const key = document.querySelector('input[name=key]'); key.value = %q; key.form.requestSubmit()", s.link)
	s.awaitText("main[data-state=paused]")
	s.wantPaused(id, true)
	s.eval("localStorage.clear()")

	// The link with the key must not stay in the address bar, even if JavaScript is disabled.
	s.must(chromedp.Call(s.ctx, emulation.SetScriptExecutionDisabled, emulation.SetScriptExecutionDisabledParams{Value: true}))
	s.openLink(s.link)
	s.awaitCondition("location == %q && localStorage.length == 0", s.root)
	s.must(chromedp.Call(s.ctx, emulation.SetScriptExecutionDisabled, emulation.SetScriptExecutionDisabledParams{}))
	s.openLink(s.link)
	if len(s.consoleErrors()) == 0 {
		s.Error("the console doesn't show the refusals")
	}
}

func (s *clusterTab) testCancel(id string) {
	s.openJob(id)
	s.clickAndAwaitAudit("cancel", "CancelJob", id)
	s.c.awaitJobEnd(id, "cancelled")
	s.awaitText("main[data-state=cancelled]")
	s.auditPage("cancelled")
}

func (s *clusterTab) testWorkerActions() {
	s.open(s.root + "cluster?q=node2")
	s.clickAndAwaitAudit("cordon", "CordonWorkers", "node2")
	s.c.eventually("node2 is cordoned", func() bool { return s.c.workerState("node2") == "cordoned" })
	s.clickAndAwaitAudit("uncordon", "UncordonWorkers", "node2")
	s.c.awaitWorkerReady("node2")
	s.clickAndAwaitAudit("drain", "DrainWorkers", "node2")
	s.c.awaitExit(s.c.members["node2"], 0)
}

// testWorkerPages checks the pages of a dead worker, and of the only worker that is left.
func (s *clusterTab) testWorkerPages() {
	s.c.members["node3"].kill()
	s.c.eventually("node3 is dead", func() bool { return s.c.workerState("node3") == "dead" })
	if got := s.run("workers"); !tableHas(got, "node3 dead", "DIED") || tableHas(got, "node2 dead") {
		s.Errorf("got %s", got.stdout)
	}
	if got := s.run("top"); !tableHas(got, "of 1 worker ready") {
		s.Errorf("got %s", got.stdout)
	}
	s.open(s.root + "cluster")
	s.awaitText("#worker-node3", "Dead", "Died")
	s.auditPage("cluster-dead")
	s.navigateByScript("document.querySelector('#worker-node3 a').click()")
	s.awaitText("main[data-view=worker] #head", "node3", "Found dead")
	s.auditPage("worker-dead")

	failed := s.c.submitAsync(hostileJob("--max-bad", "0")...)
	s.c.awaitJobEnd(failed, "failed")
	s.makeFIFO("held")
	running := s.c.submitAsync("--command", "cat {}", ":::", "held")
	s.open(s.root + "workers/node1")
	s.awaitText("#machine", "127.0.0.1:")
	s.awaitText("#batches", running, "of stage 1")
	s.awaitText("#failures", failed, "status 3")
	s.auditPage("worker")
	s.clickAndAwaitAudit("cordon", "CordonWorkers", "node1")
	s.awaitText("main[data-view=worker] #head", "Cordoned")
	s.run("cancel", running)
}

// testLocalRun checks the page of `run --web` during its job and after the job has ended.
func (s *clusterTab) testLocalRun() {
	s.makeFIFO("gate")
	p, link := s.c.runWithPage("--command", "cat {}", ":::", "gate")
	s.openLink(link)
	s.awaitText("main[data-state=running]")
	s.write("gate", "the answer\n")
	s.awaitText("main[data-state=done] #result", "the answer")
	if out, _ := io.ReadAll(p.out); string(out) != "the answer\n" {
		s.Errorf("the output is %q", out)
	}
	if found := s.consoleErrors(); len(found) > 0 {
		s.Errorf("the console has %q", found)
	}
	s.c.closePage(p, 0)
}
