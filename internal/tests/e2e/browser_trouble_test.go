//go:build linux && cgo

package e2e

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/web/page"
)

// The steps share a cluster and a browser, which are expensive to start.
func TestBrowser_ShowsTroubleAndKeepsUsersPlace(t *testing.T) {
	w := newParallelEnv(t, nil)
	b, c := w.newBrowser(), w.newCluster(3)
	link := c.startWebOnLoopback()
	s := &clusterTab{b, c, link, b.openLink(link)}

	const script = `case {} in *bad*) echo "cannot parse the third field of this record, which should be a date" >&2; exit 3; esac`
	partial := c.submitAsync("--name", "import", "--retries", "0", "--shell", "--command", script, ":::", "good", "customers-bad-2026.csv")
	failed := c.submitAsync("--name", "export", "--retries", "0", "--max-bad", "0", "--shell", "--command", script, ":::", "bad")
	paced := c.submitAsync("--name", "paced", "--batch", "1", "--delay", "30m", "--command", "echo {}", ":::", "a", "b", "c")
	c.awaitJobEnd(partial, "partial")
	c.awaitJobEnd(failed, "failed")

	s.step("FailedItems", func() { s.testFailedItems(partial) })
	s.step("Search", func() { s.testSearch(partial, failed) })
	s.step("Phone", func() { s.testTablesOnPhone(partial) })
	s.step("CaptionsAfterUpdate", func() { s.testCaptionsAfterUpdate(paced) })
	s.step("FocusAfterAction", func() { s.testFocusAfterAction(paced) })
	s.step("FocusAfterEscape", func() { s.testFocusAfterEscape(paced) })
	s.step("EnteredKey", s.testEnteredKeyIsRemembered)
	s.step("StreamDelay", s.testStreamDelayChart)
	s.step("NextPage", s.testNextPage)
	s.step("Workers", s.testTroubledWorkers)
	s.step("SecondAttempt", s.testSecondAttempt)
	s.step("Outage", func() { s.testOutage(paced) })
}

func (s *clusterTab) testFailedItems(id string) {
	advice := regexp.MustCompile(`run only what is missing.*`).FindString(s.run("get", id).stdout)
	if advice == "" {
		s.Fatal("the shell gives no advice")
	}

	s.open(s.root)
	s.awaitText("#attention", "import", "1 item failed", advice)
	s.open(s.root + "?state=failed#ended")
	s.awaitText("#ended", "import", "export")
	s.auditPage("failed-tab")
	s.openJob(id)
	s.awaitText("#advice", advice, "millrace dead list "+id)
	s.auditPage("partial")
}

func (s *clusterTab) search(text string) {
	s.Helper()
	s.navigateByScript("const q = document.querySelector('input[name=q]'); q.value = %q; q.form.requestSubmit()", text)
}

func (s *clusterTab) testSearch(partial, failed string) {
	s.open(s.root + "?state=partial")
	s.search("port")
	s.awaitText("#ended [aria-current]", "Partial")
	s.awaitText("#ended table", partial)
	s.awaitCondition("!document.querySelector('#ended').textContent.includes(%q)", failed)

	s.open(s.root)
	s.search("partial")
	s.awaitText("#ended table", partial)
	s.search("Failed")
	s.awaitText("#ended", failed, partial)

	s.open(s.root + "cluster?state=dead")
	s.search("w1")
	s.awaitText("#workers", "No worker matches")
	s.open(s.root + "cluster")
	s.search("ready")
	s.awaitText("#workers", "w1")
}

func (s *clusterTab) testTablesOnPhone(id string) {
	s.do(phone)
	defer s.do(desktop)
	for path, table := range map[string]string{"jobs/" + id: "#items table, #bad table", "bad": "table"} {
		s.open(s.root + path)
		s.awaitText(table, "status 3")
		s.awaitCondition(`[...document.querySelectorAll(%q)].every(table =>
			table.scrollWidth <= table.parentNode.clientWidth && table.querySelector('td.text').clientWidth > innerWidth * 0.7)`, table)
		s.eval("document.querySelector('table').scrollIntoView()")
		s.savePicture("table-" + strings.TrimSuffix(path, "/"+id))
	}
}

func (s *clusterTab) testCaptionsAfterUpdate(id string) {
	if got := s.run("update", id, "--delay", "45m"); got.status != 0 {
		s.Fatalf("%+v", got)
	}
	s.openJob(id)
	s.awaitText("#file", "45m")
	s.awaitText("#spec header", "current settings")
	s.awaitText("#charts header", "since the last update")
}

func (s *clusterTab) testFocusAfterAction(id string) {
	const focused = "document.activeElement.matches(%q)"
	s.openJob(id)
	s.clickAction("pause")
	s.awaitCondition(focused+" && scrollY == 0", "#resume")
	s.clickAction("resume")
	s.awaitCondition(focused, "#pause")

	s.open(s.root + "cluster?q=w2")
	s.clickAction("cordon")
	s.awaitCondition(focused, "#worker-w2 [data-action=uncordon]")
	s.clickAction("uncordon")
}

func (s *clusterTab) testFocusAfterEscape(id string) {
	s.openJob(id)
	s.eval("(document.querySelector('#cancel summary').click(), document.querySelector('#cancel button').focus())")
	s.do(chromedp.KeyEvent(kb.Escape))
	s.awaitCondition("document.activeElement.matches('#cancel:not([open]) summary')")
}

func (s *clusterTab) testEnteredKeyIsRemembered() {
	const enterKey = "const key = document.querySelector('input[name=key]'); key.value = %q; key.form.requestSubmit()"
	s.open(s.root + "cluster?q=w2")
	s.eval("localStorage.clear()")
	s.clickAction("cordon")
	s.navigateByScript(enterKey, "wrong")
	s.awaitCondition("localStorage.length == 0")
	s.navigateByScript(enterKey, s.link)
	s.awaitText("#worker-w2", "Cordoned")
	s.clickAction("uncordon")
	s.awaitText("#worker-w2", "Ready")
	s.consoleErrors() // discard those about the status 403
}

// A stream has no delay until its second batch starts.
func (s *clusterTab) testStreamDelayChart() {
	s.write("lines.txt", "a\na\n")
	id := s.c.submitAsync("--follow", "--batch", "10", "--command", "cat", "lines.txt", "-o", "lines/")
	defer s.run("cancel", id)
	s.awaitSpeedLine(id, 2)
	s.must(s.openForAppend("lines.txt").WriteString("b\nb\nb\n"))
	s.awaitSpeedLine(id, 3)

	s.openJob(id)
	s.awaitCondition(`(() => {`+findChartScript+`
		return chart.querySelector('path.line').getBBox().x > 0 && chart.querySelector('path.area').getBBox().x > 0;
	})()`, "Delay")
	s.savePicture("stream-delay")
}

func (s *clusterTab) testNextPage() {
	callCoordinator(s.c, func(ctx context.Context, client *api.Client) (job *pb.Job, err error) {
		spec := &pb.JobSpec{
			Source: &pb.Source{Files: []string{s.path("none.txt")}}, WorkerLabels: map[string]string{"disk": "none"},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
		}
		for range 2 * page.JobsPerPage {
			if job, err = client.Submit(ctx, spec, ""); err != nil {
				return nil, err
			}
			if _, err = client.Cancel(ctx, job.GetId(), ""); err != nil {
				return nil, err
			}
		}
		return job, nil
	})

	s.open(s.root)
	s.awaitText("a[rel=next]")
	s.navigateByScript("document.querySelector('a[rel=next]').click()")
	s.awaitText(".pager", fmt.Sprint(page.JobsPerPage+1, "–"))
	s.awaitCondition("Math.abs(document.querySelector('#ended').getBoundingClientRect().top) < 50")
}

func (s *clusterTab) testTroubledWorkers() {
	s.c.members["w3"].kill()
	s.run("workers", "cordon", "w2")
	s.open(s.root)
	s.awaitText("#attention", "w3It is dead", "w2It is cordoned")
	s.awaitText("#head", "1 dead", "1 cordoned")
	s.awaitText(".load", "of 1 slot busy")
	s.auditPage("trouble")
}

func (s *clusterTab) testSecondAttempt() {
	s.c.startWorker("doomed", "--label", "attempt=any")
	s.makeFIFO("gate")
	id := s.c.submitAsync("--label", "attempt=any", "--command", "cat {}", ":::", "gate")
	s.openJob(id)
	s.awaitText("#items", "Running")
	s.c.members["doomed"].kill()
	s.awaitText("#timeline .legend", "failed")

	s.c.startWorker("heir", "--label", "attempt=any")
	s.write("gate", "open\n")
	s.awaitText("main[data-state=done] #timeline .legend", "done in a retry")
	s.awaitCondition("document.querySelectorAll('.lanes path.retry').length == 1")
	s.savePicture("second-attempt")
}

// testOutage freezes the coordinator, so that calls hang, and then kills it, so that they fail.
func (s *clusterTab) testOutage(id string) {
	silence := "The coordinator at " + s.c.serverAddress() + " doesn't answer"
	s.openJob(id)
	s.c.coordinator.Signal(syscall.SIGSTOP)
	s.awaitText("#offline:not([hidden])", silence)
	s.awaitCondition(`/\d+ s old/.test(document.querySelector('#offline').textContent)`)
	s.awaitText("#head", "paced")
	s.savePicture("outage")

	s.navigateByScript("location.reload()")
	s.awaitText("#problem", silence)
	s.c.coordinator.Signal(syscall.SIGCONT)
	s.awaitText("#head", "paced")
	s.awaitCondition("document.querySelector('#offline').hidden")

	s.c.coordinator.kill()
	s.awaitText("#offline:not([hidden])", silence, "connection refused")
	s.do(phone)
	s.savePicture("outage-phone")
	s.clickAction("pause")
	s.awaitText("#problem", "Can't pause", s.c.serverAddress())
	if text := s.eval("document.querySelector('#problem').textContent"); strings.Contains(text, "may still") {
		s.Errorf("the coordinator never got the request, but the page says: %s", text)
	}
}
