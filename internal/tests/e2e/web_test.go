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
)

const (
	hostileFile = `"'><img src=x onerror=alert(1)>`
	hostile     = `</title></svg></pre></script>` + hostileFile
	envSecret   = "swordfish-4711"
)

func (w *world) writeHostile() { w.write("hostile/"+hostileFile+".txt", hostile+"\n"+hostile+" bad\n") }

// hostileJob returns the arguments of a job that prints an HTML script and a secret, and fails on its second
// record.
func hostileJob(flags ...string) []string {
	return append(flags, "--name", hostile, "--env", "WORD="+envSecret, "--retries", "0", "--each-line", "--shell",
		"--command", `echo said {} $WORD >&2; case {} in *bad) exit 3; esac; echo {}`, "hostile")
}

// web starts `millrace web`, and returns its link.
func (c *cluster) web(flags ...string) string {
	_, link := c.startWeb(append([]string{"--page", "127.0.0.1:0"}, flags...)...)
	return link
}

func (c *cluster) startWeb(flags ...string) (_ *process, link string) {
	p := c.spawn(millrace, append([]string{"web"}, flags...)...)
	link, err := p.out.ReadString('\n')
	if err != nil {
		c.Fatal(err, p.log)
	}
	return p, strings.TrimSpace(link)
}

// runWithPage starts `millrace run --web`.
func (c *cluster) runWithPage(args ...string) (_ *process, link string) {
	p := c.spawn(millrace, append([]string{"run", "--web"}, args...)...)
	c.waitForLog(p, "watch the job at", "\n")
	return p, regexp.MustCompile(`http://\S+`).FindString(p.log.String())
}

func (c *cluster) closePage(p *process, status int) {
	c.Helper()
	c.waitForLog(p, "Ctrl-C")
	p.cmd.Process.Signal(os.Interrupt)
	c.exits(p, status)
}

// request fetches a page, and checks the response's status. It uses POST if a key is given, and GET otherwise.
func (w *world) request(status int, address string, key ...string) string {
	w.Helper()
	send := http.Get
	if key != nil {
		send = func(address string) (*http.Response, error) { return http.PostForm(address, url.Values{"key": key}) }
	}
	got, err := send(address)
	if err != nil {
		w.Fatal(err)
	}
	defer got.Body.Close()
	body, err := io.ReadAll(got.Body)
	if err != nil || got.StatusCode != status {
		w.Fatalf("%s: status %d, want %d: %v\n%s", address, got.StatusCode, status, err, body)
	}
	return string(body)
}

// firstPage follows a link that Millrace has printed, and returns the address to which it redirects.
func (w *world) firstPage(link string) string {
	to := regexp.MustCompile(`<a href="/(.*?)"`).FindStringSubmatch(w.request(http.StatusOK, link))
	return strings.TrimSuffix(link, path.Base(link)) + to[1]
}

// pageHas checks that a page contains the given texts. It also checks that the page contains no secret, and no
// HTML element injected by an attacker.
func (w *world) pageHas(html string, texts ...string) {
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

func TestWebHasTheRightsOfItsUser(t *testing.T) {
	c := secured(t)
	for role, status := range map[string]int{"client": http.StatusForbidden, "operator": http.StatusOK} {
		link := c.web(asClient(role)...)
		c.request(status, c.firstPage(link)+"workers/w1/cordon", link)
		c.waitForLog(c.coordinator, "msg=audit", "who="+role, "call=CordonWorkers")
	}
	c.want(c.run("web", "--page", "0.0.0.0:7480"), 2, "", "ssh -L")
	c.fails(c.as("client", "report", "nobody"), "there is no job nobody")
}

func TestOnlyASharedPageListensBeyondLoopback(t *testing.T) {
	c := &cluster{world: quick(t)}
	c.want(c.run("web", "--page", "0.0.0.0:0", "--insecure"), 2, "", "--share")
	c.want(c.run("web", "--page", "0.0.0.0:0", "--share", "team.key"), 2, "", "--insecure")
	c.want(c.run("web", "--share", "team.key", "k3x9a-1"), 2, "", "all jobs")
	_, link := c.startWeb("--page", "0.0.0.0:0", "--share", "team.key", "--insecure")
	if want := "/" + strings.TrimSpace(c.read("team.key")) + "/"; !strings.HasSuffix(link, want) {
		t.Errorf("the link is %s, and should end with %s", link, want)
	}
}

func TestReportFromAClusterHasNoSecret(t *testing.T) {
	c := parallel(t, map[string]string{"in.txt": "a\n"}).newCluster(1)
	id := c.begin("--env", "WORD="+envSecret, "--shell", "--command", "echo said $WORD >&2; echo $WORD", "in.txt")
	c.ends(id, "done")
	c.eventually("the output is stored", func() bool { return strings.Contains(c.run("logs", id).stdout, envSecret) })
	c.pageHas(c.run("report", id, "-o", "-").stdout, "said (hidden)", "contains a value of --env")
	c.done(c.run("result", id), envSecret+"\n")
}

func TestReportsHideInheritedKeys(t *testing.T) {
	const key = "OPENAI_API_KEY=" + envSecret
	w := parallel(t, map[string]string{"in.txt": "a\n", "f.py": "import os\ndef f(line): raise ValueError('wrong ' + os.environ['OPENAI_API_KEY'])"})
	w.env = append(w.env, key, "MILLRACE_ALLOW_ENV=OPENAI_API_KEY")
	got := w.run("run", "--json", "--command", "echo is "+envSecret, "in.txt")
	w.done(got, "is "+envSecret+"\n")
	w.pageHas(w.reportOf(got.stderr), "echo is (hidden)")

	needPython(t, "os")
	c := w.newCluster(1)
	// Remove the key, so that the client doesn't know it.
	w.env = slices.DeleteFunc(w.env, func(entry string) bool { return entry == key })
	for _, job := range [][]string{{"--shell", "--command", "echo wrong $OPENAI_API_KEY >&2; false"}, {"--python", "f.py:f"}} {
		id := c.begin(append(job, "--retries", "0", "in.txt")...)
		c.ends(id, "failed")
		c.pageHas(c.run("report", id, "-o", "-").stdout, "wrong (hidden)")
	}
}

func TestWebOfARun(t *testing.T) {
	c := &cluster{world: parallel(t, nil)}
	c.fifo("gate")
	p, link := c.runWithPage("--command", "cat {}", ":::", "gate")
	job := c.firstPage(link)
	root, _, _ := strings.Cut(job, "jobs/")
	c.request(http.StatusConflict, root+"workers/local/drain", link)
	c.request(http.StatusOK, job+"/cancel", link)
	c.waitForLog(p, "Ctrl-C")
	c.pageHas(c.request(http.StatusOK, job+"/report"), `data-state="cancelled"`)
	c.pageHas(c.request(http.StatusOK, root), path.Base(job))
	c.request(http.StatusConflict, job+"/pause", link)
	c.closePage(p, 1)

	// An interrupted run still has a report.
	p, _ = c.runWithPage("--store", "state", "--name", "gated", "--command", "cat {}", ":::", "gate")
	p.cmd.Process.Signal(os.Interrupt)
	c.exits(p, 130)
	c.pageHas(c.run("report", "gated", "--store", "state", "-o", "-").stdout, "cat {}")
}

// reportOf saves the report of the run whose --json summary is given, and returns it.
func (w *world) reportOf(printed string) string {
	w.Helper()
	w.done(w.run("report", w.summary(printed).GetJob().GetId(), "-o", "job.html"), "job.html\n")
	return w.read("job.html")
}

func TestReportOfARun(t *testing.T) {
	w := parallel(t, map[string]string{"mine.html": "<html>"})
	w.writeHostile()
	got := w.run(hostileJob("run", "--json", "--max-bad", "1")...)
	w.want(got, 0, hostile+"\n")
	w.want(w.run("report", w.summary(got.stderr).GetJob().GetId(), "-o", "mine.html"), 2, "", "is not a report")
	w.pageHas(w.reportOf(got.stderr), `data-state="partial"`, "said &lt;/title", "&gt; bad")
	got = w.run(hostileJob("run", "--json", "--max-bad", "0", "-o", "out.txt")...)
	w.want(got, 1, got.stdout)
	w.pageHas(w.reportOf(got.stdout), `data-state="failed"`, "status 3")
}

// The journal of a run has no result, but the report that the page of --web offers has.
func TestReportOfAPageHasTheResult(t *testing.T) {
	c := &cluster{world: parallel(t, map[string]string{"in.txt": "a\n"})}
	report := func(status int, args ...string) string {
		p, link := c.runWithPage(args...)
		defer c.closePage(p, status)
		c.waitForLog(p, "Ctrl-C")
		return c.request(http.StatusOK, c.firstPage(link)+"/report")
	}
	c.writeHostile()
	c.pageHas(report(0, hostileJob("--max-bad", "1")...), `data-state="partial"`, "said &lt;/title", "&gt; bad", `id="result"`)
	c.pageHas(report(0, "--env", "WORD="+envSecret, "--shell", "--command", "echo is $WORD", "in.txt"), "is (hidden)")

	needSQL(t)
	for _, file := range []string{"out.csv", "out.parquet"} {
		html := report(0, "-o", file, "SELECT 'row,' || range AS label FROM range(50000)")
		c.pageHas(html, ">label<", ">row,0<", ">row,99<")
		if strings.Contains(html, "row,100") {
			t.Errorf("%s: the report has over 100 rows", file)
		}
	}
}
