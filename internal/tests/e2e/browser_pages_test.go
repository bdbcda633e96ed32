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
    command: sh -c '. "${0%/*}/../parse.sh"' {}
    command_options: {output_format: csv}
    columns: country VARCHAR, price INTEGER
  - name: revenue
    sql: SELECT country, sum(price) AS revenue FROM input GROUP BY country ORDER BY revenue DESC
`

// writeOrders writes the files for a job over orders. The last third of the job waits until the file "go" exists.
// In each input file, the revenue for Japan adds up to 3,000.
func (w *world) writeOrders() (files int) {
	files, pace := 9, ""
	if *pictures != "" {
		files, pace = 90, "sleep 0.$(shuf -n 1 -i 25-99)"
	}
	for i := range files {
		w.write(fmt.Sprintf("orders/%d-%02d.txt", 2024+3*i/files, i), strings.Repeat("Japan 30\nBrazil 22\nKenya 17\nNorway 9\n", 100))
	}
	w.write("parse.sh", pace+`
case ${0##*/} in 2026-*) until [ -e "${0%/*}/../go" ]; do sleep 0.2; done; esac
echo "read ${0##*/}" >&2
tr ' ' , <"$0"`)
	w.write("revenue.yaml", revenueJob)
	return files
}

func TestBrowser(t *testing.T) {
	w := parallel(t, nil)
	b, c := w.newBrowser(), w.newCluster(0)
	for _, name := range []string{"node1", "node2", "node3"} {
		c.start(name, "--slots", "2")
		c.attached(name)
	}
	link := c.web()
	s := &visit{b, c, link, b.enter(link)}
	s.runningJob()
	s.hostileJobs()
	stream := s.stream()
	s.lists()
	s.attacks(stream)
	s.cancel(stream)
	s.workers()
	s.workerPages()
	s.localRun()
}

// The demo's report is the README's first picture.
func TestBrowser_DemoTimeline(t *testing.T) {
	w := parallel(t, nil)
	b := w.newBrowser()
	if got := w.finish(w.demoCommand(millrace)); got.status != 0 {
		t.Fatalf("%+v", got)
	}

	b.open((&url.URL{Scheme: "file", Path: w.path("report.html")}).String())
	b.sees("#timeline", "worker1", "worker2", "worker3", "worker4")
	if *pictures != "" {
		b.do(chromedp.EmulateViewport(900, 852))
		png, err := chromedp.Run(b.ctx, chromedp.ScreenshotScale(chromedp.CSS("#timeline"), 2))
		b.must(nil, err)
		b.must(nil, os.WriteFile(filepath.Join(*pictures, "demo-timeline.png"), png, 0o644))
	}
}

// visit is a browser tab that shows a cluster's web pages.
type visit struct {
	*tab
	c          *cluster
	link, root string
}

func (s *visit) openJob(id string) { s.open(s.root + "jobs/" + id) }

// perform clicks an action's button, and waits until the action appears in the audit log.
func (s *visit) perform(action, call, what string) {
	s.Helper()
	s.act(action)
	s.c.waitForLog(s.c.coordinator, "msg=audit", "call="+call, what, "result=OK")
}

func (s *visit) wantPaused(id string, want bool) {
	s.Helper()
	if got := s.c.job(id).GetPaused(); got != want {
		s.Fatalf("paused is %v:\n%s", got, s.eval("document.body.innerText"))
	}
}

func (s *visit) runningJob() {
	files := s.writeOrders()
	id := s.c.begin("revenue.yaml", "--batch", "1files")
	s.c.eventually("two thirds are done", func() bool { return s.c.job(id).GetStats().GetItems().GetDone() >= int64(files*2/3) })
	s.openJob(id)
	s.sees("main[data-state=running] #strip svg")
	s.sees("#timeline", "node")
	s.sees("#items", "Running", "2026-")
	s.sees("#plan", "parse", "revenue")
	s.sees("#spec", "sum(price) AS revenue")
	s.check("job")
	s.perform("pause", "PauseJob", id)
	s.wantPaused(id, true)
	s.perform("resume", "ResumeJob", id)
	s.wantPaused(id, false)

	s.eval("(window.field = document.querySelector('input[name=q]'), field.focus(), field.value = 'typed')")
	s.write("go", "")
	s.sees("main[data-state=done] #result", "Japan", fmt.Sprint(3000*files))
	s.until("document.activeElement == field && field.value == 'typed'")
	s.check("done")
}

// hostileJobs checks that pages are safe from script injection. It uses jobs with scripts in their names, file
// names, errors, output, records and results.
func (s *visit) hostileJobs() {
	s.writeHostile()
	failed, bad := s.c.begin(hostileJob("--max-bad", "0")...), s.c.begin(hostileJob("--max-bad", "1")...)
	s.c.ends(failed, "failed")
	s.c.ends(bad, "partial")
	for _, id := range []string{failed, bad} {
		s.c.eventually("the output is stored", func() bool { return strings.Contains(s.run("logs", id).stdout, "said") })
	}
	s.openJob(failed)
	s.sees("main[data-state=failed]", "status 3", hostileFile)
	s.sees("#output", "said "+hostile)
	s.check("failed")
	s.perform("retry", "RetryJob", failed)
	s.c.ends(failed, "failed")

	s.open(s.root + "jobs/" + failed + "/logs")
	s.sees("body", "said "+hostile)
	s.open(s.root + "bad")
	s.sees("main", "status 3")
	s.check("bad")

	s.done(s.run("report", bad), bad+".html\n")
	s.open((&url.URL{Scheme: "file", Path: s.path(bad + ".html")}).String())
	s.sees("#result", hostile)
	s.sees("#bad", hostileFile)
	s.sees("#items", "Failed", "status 3")
	s.sees("#output", "said "+hostile)
	s.until("!document.querySelector('script, form') && performance.getEntriesByType('resource').length == 0")
	s.check("report")
	s.open(s.root)
	s.sees("main", hostile)
	s.check("attention")
	s.run("rm", failed, bad)
}

func (s *visit) stream() (id string) {
	s.write("clicks.csv", "ts,page\n2026-03-01 08:00:10,a\n2026-03-01 08:01:10,b\n2026-03-01 08:02:10,a\n")
	id = s.c.begin("--name", "Clicks per minute", "--follow", "clicks.csv", "-o", "clicks/",
		"--sql", "SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, count(*) AS n FROM input GROUP BY ALL")
	s.c.eventually("the stream reports", func() bool { return s.c.job(id).GetStats().GetStream().GetWatermark() != nil })
	s.openJob(id)
	s.sees("main[data-state=running]", "clicks.csv", "Closed up to 1 Mar 2026")
	s.sees("#head", "output")
	s.check("stream")
	return id
}

func (s *visit) lists() {
	s.open(s.root + "cluster")
	s.sees("main", "node1", "node3")
	s.check("cluster")
	s.open(s.root)
	s.sees("main", "Clicks per minute", "Revenue by country")
	s.leave("const q = document.querySelector('input[name=q]'); q.value = 'clicks'; q.form.requestSubmit()")
	s.sees("main", "Clicks per minute")
	s.until("location.search.includes('q=clicks') && !document.body.innerText.includes('Revenue')")
}

func (s *visit) attacks(id string) {
	// This attacker's server runs on another port of the same host, and even knows both keys.
	attacker := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if sent := r.Header.Get("Cookie") + r.Referer(); sent != "" && r.URL.Path != "/favicon.ico" {
			s.Errorf("another port gets %s", sent)
		}
		fmt.Fprintf(w, `<html><form method=post action="%sjobs/%s/pause"><input name=key value=%s></form>`, s.root, id, path.Base(s.link))
	}))
	defer attacker.Close()
	s.leave("location = %q", attacker.URL+"/"+path.Base(s.root)+"/")
	if got := s.eval(fmt.Sprintf("fetch(%q).then(r => r.text(), () => 'refused ' + localStorage.length)", s.root)); got != "refused 0" {
		s.Errorf("another origin reads %.200s", got)
	}
	s.leave("document.forms[0].submit()")
	s.sees("body", "another site")
	s.open(strings.Replace(s.root, "127.0.0.1", "attacker.example", 1))
	s.sees("body", "use the address")

	// Without the key, the page asks the user to open the link that the command has printed.
	s.openJob(id)
	s.eval("localStorage.clear()")
	s.act("pause")
	s.sees("main", "only shows")
	s.wantPaused(id, false)
	s.leave("const key = document.querySelector('input[name=key]'); key.value = %q; key.form.requestSubmit()", s.link)
	s.wantPaused(id, true)

	// The link with the key must not stay in the address bar, even if JavaScript is disabled.
	s.must(chromedp.Call(s.ctx, emulation.SetScriptExecutionDisabled, emulation.SetScriptExecutionDisabledParams{Value: true}))
	s.enter(s.link)
	s.until("location == %q && localStorage.length == 0", s.root)
	s.must(chromedp.Call(s.ctx, emulation.SetScriptExecutionDisabled, emulation.SetScriptExecutionDisabledParams{}))
	s.enter(s.link)
	if len(s.consoleErrors()) == 0 {
		s.Error("the console doesn't show the refusals")
	}
}

func (s *visit) cancel(id string) {
	s.openJob(id)
	s.perform("cancel", "CancelJob", id)
	s.c.ends(id, "cancelled")
	s.sees("main[data-state=cancelled]")
	s.check("cancelled")
}

func (s *visit) workers() {
	s.open(s.root + "cluster?q=node2")
	s.perform("cordon", "CordonWorkers", "node2")
	s.c.eventually("node2 is cordoned", func() bool { return s.c.workerState("node2") == "cordoned" })
	s.perform("uncordon", "UncordonWorkers", "node2")
	s.c.attached("node2")
	s.perform("drain", "DrainWorkers", "node2")
	s.c.exits(s.c.members["node2"], 0)
}

// workerPages checks the pages of a dead worker, and of the only worker that is left.
func (s *visit) workerPages() {
	s.c.members["node3"].kill()
	s.c.eventually("node3 is dead", func() bool { return s.c.workerState("node3") == "dead" })
	if got := s.run("workers"); !tableHas(got, "node3 dead", "DIED") || tableHas(got, "node2 dead") {
		s.Errorf("got %s", got.stdout)
	}
	if got := s.run("top"); !tableHas(got, "of 1 worker ready") {
		s.Errorf("got %s", got.stdout)
	}
	s.open(s.root + "cluster")
	s.sees("#worker-node3", "Dead", "Died")
	s.check("cluster-dead")
	s.leave("document.querySelector('#worker-node3 a').click()")
	s.sees("main[data-view=worker] #head", "node3", "Found dead")
	s.check("worker-dead")

	failed := s.c.begin(hostileJob("--max-bad", "0")...)
	s.c.ends(failed, "failed")
	s.fifo("held")
	running := s.c.begin("--command", "cat {}", ":::", "held")
	s.open(s.root + "workers/node1")
	s.sees("#machine", "127.0.0.1:")
	s.sees("#batches", running, "of stage 1")
	s.sees("#failures", failed, "status 3")
	s.check("worker")
	s.perform("cordon", "CordonWorkers", "node1")
	s.sees("main[data-view=worker] #head", "Cordoned")
	s.run("cancel", running)
}

// localRun checks the page of `run --web` during its job and after the job has ended.
func (s *visit) localRun() {
	s.fifo("gate")
	p, link := s.c.runWithPage("--command", "cat {}", ":::", "gate")
	s.enter(link)
	s.sees("main[data-state=running]")
	s.write("gate", "the answer\n")
	s.sees("main[data-state=done] #result", "the answer")
	if out, _ := io.ReadAll(p.out); string(out) != "the answer\n" {
		s.Errorf("the output is %q", out)
	}
	if found := s.consoleErrors(); len(found) > 0 {
		s.Errorf("the console has %q", found)
	}
	s.c.closePage(p, 0)
}
