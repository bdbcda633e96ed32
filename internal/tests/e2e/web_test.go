//go:build unix

package e2e

import (
	"io"
	"net/http"
	"net/url"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	hostileFile = `"'><img src=x onerror=alert(1)>`
	hostileHTML = `</title></svg></pre></script>` + hostileFile
	envSecret   = "swordfish-4711"
)

func (w *testEnv) writeHostileInput() {
	w.write("hostile/"+hostileFile+".txt", hostileHTML+"\n"+hostileHTML+" bad\n")
}

// hostileJob returns the arguments of a job that prints an HTML script and a secret, and fails on its second
// record.
func hostileJob(flags ...string) []string {
	return append(flags, "--name", hostileHTML, "--env", "WORD="+envSecret, "--retries", "0", "--each-line", "--shell",
		"--command", `echo said {} $WORD >&2; case {} in *bad) exit 3; esac; echo {}`, "hostile")
}

// startWebOnLoopback starts `millrace web`, and returns its link.
func (c *cluster) startWebOnLoopback(flags ...string) string {
	_, link := c.startWeb(append([]string{"--page", "127.0.0.1:0"}, flags...)...)
	return link
}

func (c *cluster) startWeb(flags ...string) (_ *process, link string) {
	p := c.spawn(millraceBinary, append([]string{"web"}, flags...)...)
	link, err := p.out.ReadString('\n')
	if err != nil {
		c.Fatal(err, p.log)
	}
	return p, strings.TrimSpace(link)
}

// runWithPage starts `millrace run --web`.
func (c *cluster) runWithPage(args ...string) (_ *process, link string) {
	p := c.spawn(millraceBinary, append([]string{"run", "--web"}, args...)...)
	c.waitForLog(p, "watch the job at", "\n")
	return p, regexp.MustCompile(`http://\S+`).FindString(p.log.String())
}

func (c *cluster) closePage(p *process, status int) {
	c.Helper()
	c.waitForLog(p, "Ctrl-C")
	p.cmd.Process.Signal(os.Interrupt)
	c.awaitExit(p, status)
}

// fetchPage fetches a page, and checks the response's status. It uses POST if a key is given, and GET otherwise.
func (w *testEnv) fetchPage(status int, address string, key ...string) string {
	w.Helper()
	send := http.Get
	if key != nil {
		send = func(address string) (*http.Response, error) { return http.PostForm(address, url.Values{"key": key}) }
	}
	for deadline := time.Now().Add(w.waitTimeout); ; {
		got, err := send(address)
		if err != nil {
			w.Fatal(err)
		}
		body, err := io.ReadAll(got.Body)
		got.Body.Close()
		if err == nil && got.StatusCode == status {
			return string(body)
		}

		// On a busy machine, the page may not wait for the coordinator's answer. Ask again, as its script does.
		if isTemporary := strings.Contains(string(body), " data-temporary>"); !isTemporary || time.Now().After(deadline) {
			w.Fatalf("%s: status %d, want %d: %v\n%s", address, got.StatusCode, status, err, body)
		}
	}
}

// followLink follows a link that Millrace has printed, and returns the address to which it redirects.
func (w *testEnv) followLink(link string) string {
	to := regexp.MustCompile(`<a href="/(.*?)"`).FindStringSubmatch(w.fetchPage(http.StatusOK, link))
	return strings.TrimSuffix(link, path.Base(link)) + to[1]
}

// wantPageText checks that a page contains the given texts. It also checks that the page contains no secret, and no
// HTML element injected by an attacker.
func (w *testEnv) wantPageText(html string, texts ...string) {
	w.Helper()
	_, body, _ := strings.Cut(html, "<body")
	for _, text := range texts {
		if !strings.Contains(body, text) {
			w.Errorf("%q is missing from:\n%s", text, body)
		}
	}
	if found := regexp.MustCompile(".{0,200}(<img src=x|" + envSecret + ")").FindString(html); found != "" {
		w.Errorf("the page has %s", found)
	}
}

func TestWeb_ActsWithUsersPermissions(t *testing.T) {
	c := newTLSCluster(t)
	for role, status := range map[string]int{"client": http.StatusForbidden, "operator": http.StatusOK} {
		link := c.startWebOnLoopback(clientTLSFlags(role)...)
		c.fetchPage(status, c.followLink(link)+"workers/w1/cordon", link)
		c.waitForLog(c.coordinator, "msg=audit", "who="+role, "call=CordonWorkers")
	}
	c.wantExit(c.run("web", "--page", "0.0.0.0:7480"), 2, "", "ssh -L")
	c.wantFailure(c.runAs("client", "report", "nobody"), "there is no job nobody")
}

func TestWeb_OnlySharedPageListensBeyondLoopback(t *testing.T) {
	c := &cluster{testEnv: newQuickEnv(t)}
	c.wantExit(c.run("web", "--page", "0.0.0.0:0", "--insecure"), 2, "", "--share")
	c.wantExit(c.run("web", "--page", "0.0.0.0:0", "--share", "team.key"), 2, "", "--insecure")
	c.wantExit(c.run("web", "--share", "team.key", "k3x9a-1"), 2, "", "all jobs")
	_, link := c.startWeb("--page", "0.0.0.0:0", "--share", "team.key", "--insecure")
	if want := "/" + strings.TrimSpace(c.read("team.key")) + "/"; !strings.HasSuffix(link, want) {
		t.Errorf("the link is %s, and should end with %s", link, want)
	}
}

func TestWeb_ClusterReportRedactsEnvValues(t *testing.T) {
	c := newParallelEnv(t, map[string]string{"in.txt": "a\n"}).newCluster(1)
	id := c.submitAsync("--env", "WORD="+envSecret, "--shell", "--command", "echo said $WORD >&2; echo $WORD", "in.txt")
	c.awaitJobEnd(id, "done")
	c.eventually("the output is stored", func() bool { return strings.Contains(c.run("logs", id).stdout, envSecret) })
	c.wantPageText(c.run("report", id, "-o", "-").stdout, "said (hidden)", "contains a value of --env")
	c.wantSuccess(c.run("result", id), envSecret+"\n")
}

func TestWeb_ReportRedactsInheritedKeys(t *testing.T) {
	const key = "OPENAI_API_KEY=" + envSecret
	w := newParallelEnv(t, map[string]string{"in.txt": "a\n", "f.py": "import os\ndef f(line): raise ValueError('wrong ' + os.environ['OPENAI_API_KEY'])"})
	w.extraEnv = append(w.extraEnv, key, "MILLRACE_ALLOW_ENV=OPENAI_API_KEY")
	got := w.run("run", "--json", "--command", "echo is "+envSecret, "in.txt")
	w.wantSuccess(got, "is "+envSecret+"\n")
	w.wantPageText(w.saveAndReadReport(got.stderr), "echo is (hidden)")

	needPython(t, "os")
	c := w.newCluster(1)
	// Remove the key, so that the client doesn't know it.
	w.extraEnv = slices.DeleteFunc(w.extraEnv, func(entry string) bool { return entry == key })
	for _, job := range [][]string{{"--shell", "--command", "echo wrong $OPENAI_API_KEY >&2; false"}, {"--python", "f.py:f"}} {
		id := c.submitAsync(append(job, "--retries", "0", "in.txt")...)
		c.awaitJobEnd(id, "failed")
		c.wantPageText(c.run("report", id, "-o", "-").stdout, "wrong (hidden)")
	}
}

func TestWeb_ControlsLocalRun(t *testing.T) {
	c := &cluster{testEnv: newParallelEnv(t, nil)}
	c.makeFIFO("gate")
	p, link := c.runWithPage("--command", "cat {}", ":::", "gate")
	job := c.followLink(link)
	root, _, _ := strings.Cut(job, "jobs/")
	c.fetchPage(http.StatusConflict, root+"workers/local/drain", link)
	c.fetchPage(http.StatusOK, job+"/cancel", link)
	c.waitForLog(p, "Ctrl-C")
	c.wantPageText(c.fetchPage(http.StatusOK, job+"/report"), `data-state="cancelled"`)
	c.wantPageText(c.fetchPage(http.StatusOK, root), path.Base(job))
	c.fetchPage(http.StatusConflict, job+"/pause", link)
	c.closePage(p, 1)

	// An interrupted run still has a report.
	p, _ = c.runWithPage("--store", "state", "--name", "gated", "--command", "cat {}", ":::", "gate")
	p.cmd.Process.Signal(os.Interrupt)
	c.awaitExit(p, 130)
	c.wantPageText(c.run("report", "gated", "--store", "state", "-o", "-").stdout, "cat {}")
}

// saveAndReadReport saves the report of the run whose --json summary is given, and returns it.
func (w *testEnv) saveAndReadReport(printed string) string {
	w.Helper()
	w.wantSuccess(w.run("report", w.parseSummary(printed).GetJob().GetId(), "-o", "job.html"), "job.html\n")
	return w.read("job.html")
}

func TestWeb_LocalReportShowsOutcomeAndEscapesHTML(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"mine.html": "<html>"})
	w.writeHostileInput()
	got := w.run(hostileJob("run", "--json", "--max-bad", "1")...)
	w.wantExit(got, 0, hostileHTML+"\n")
	w.wantExit(w.run("report", w.parseSummary(got.stderr).GetJob().GetId(), "-o", "mine.html"), 2, "", "is not a report")
	w.wantPageText(w.saveAndReadReport(got.stderr), `data-state="partial"`, "said &lt;/title", "&gt; bad")
	got = w.run(hostileJob("run", "--json", "--max-bad", "0", "-o", "out.txt")...)
	w.wantExit(got, 1, got.stdout)
	w.wantPageText(w.saveAndReadReport(got.stdout), `data-state="failed"`, "status 3")
}

// The journal of a run has no result, but the report that the page of --web offers has.
func TestWeb_LivePageReportIncludesResult(t *testing.T) {
	c := &cluster{testEnv: newParallelEnv(t, map[string]string{"in.txt": "a\n"})}
	report := func(status int, args ...string) string {
		p, link := c.runWithPage(args...)
		defer c.closePage(p, status)
		c.waitForLog(p, "Ctrl-C")
		return c.fetchPage(http.StatusOK, c.followLink(link)+"/report")
	}
	c.writeHostileInput()
	c.wantPageText(report(0, hostileJob("--max-bad", "1")...), `data-state="partial"`, "said &lt;/title", "&gt; bad", `id="result"`)
	c.wantPageText(report(0, "--env", "WORD="+envSecret, "--shell", "--command", "echo is $WORD", "in.txt"), "is (hidden)")

	needSQL(t)
	for _, file := range []string{"out.csv", "out.parquet"} {
		html := report(0, "-o", file, "SELECT 'row,' || range AS label FROM range(50000)")
		c.wantPageText(html, ">label<", ">row,0<", ">row,99<")
		if strings.Contains(html, "row,100") {
			t.Errorf("%s: the report has over 100 rows", file)
		}
	}
}
