//go:build linux && cgo

package e2e

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"regexp"
	"strings"
	"testing"
)

// canaryPattern matches the texts in the jobs' input, commands and errors.
var canaryPattern = regexp.MustCompile(`(?i).{0,80}(SECRET|v::INT).{0,80}`)

// startTLSProxy starts a reverse proxy with TLS, which passes its host name on and serves a page below a path. It returns the
// address of that path.
func (w *testEnv) startTLSProxy(page *url.URL) string {
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: page.Host})
	forward.ErrorHandler = func(answer http.ResponseWriter, _ *http.Request, _ error) { answer.WriteHeader(http.StatusBadGateway) }
	server := httptest.NewTLSServer(http.StripPrefix("/millrace", http.HandlerFunc(func(answer http.ResponseWriter, r *http.Request) {
		if strings.Contains(r.Referer(), page.Path) {
			w.Errorf("the request for %s has the secret in its Referer", r.URL)
		}
		forward.ServeHTTP(answer, r)
	})))
	w.Cleanup(server.Close)
	return strings.Replace(server.URL, "127.0.0.1", "team.example", 1) + "/millrace"
}

// wantNoCanaries checks the whole document, including its title and its attributes.
func (b *browserTab) wantNoCanaries() {
	b.Helper()
	if found := canaryPattern.FindString(b.eval("document.documentElement.outerHTML")); found != "" {
		b.Errorf("%s has %s", b.eval("location.href"), found)
	}
}

// wantFetchStatus requests an address from within the page, and checks the status.
func (b *browserTab) wantFetchStatus(method, address string, status int) {
	b.Helper()
	if got := b.eval(fmt.Sprintf("fetch(%q, {method: %q}).then(r => r.status)", address, method)); got != fmt.Sprint(status) {
		b.Errorf("%s %s: status %s, want %d", method, address, got, status)
	}
}

func TestBrowser_SharedPageIsReadOnlyAndRedacted(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"SECRET4.csv": "v\nSECRET1\n"})
	b, c := w.newBrowser(), w.newCluster(0)
	c.startWorker("w1", "--slots", "2", "--label", "rack=SECRET5")
	query := c.submitAsync("SELECT v::INT FROM input", "SECRET4.csv")
	program := c.submitAsync("--retries", "0", "--shell", "--command", "echo SECRET$((1+1)) >&2; exit 1; : {}", ":::", "SECRET3")
	c.awaitJobEnd(query, "failed")
	c.awaitJobEnd(program, "failed")
	c.makeFIFO("SECRET6")
	running := c.submitAsync("--name", "nightly", "--command", "cat {}", ":::", "SECRET6")

	// The private page has the canaries, so their absence below is the shared page's doing.
	own := c.followLink(c.startWebOnLoopback())
	c.wantPageText(c.fetchPage(http.StatusOK, own), "SECRET1", "SECRET2", "v::INT")
	c.wantPageText(c.fetchPage(http.StatusOK, own+"jobs/"+program), "SECRET3")

	web, link := c.startWeb("--page", "127.0.0.1:0", "--share", "team.key")
	page, err := url.Parse(link)
	b.must(nil, err)
	proxy := w.startTLSProxy(page)
	root := proxy + page.Path

	for _, path := range []string{"/", "/cluster", "/jobs/" + running, "/ABCDEFGHIJKLMNOPQRSTUVWXYZ/"} {
		b.open(proxy + path)
		b.awaitText("#problem", "needs its link")
		if text := b.eval("document.body.textContent"); strings.Contains(text, running) || strings.Contains(text, "w1") {
			t.Errorf("without the secret, %s shows %s", path, text)
		}
	}
	b.consoleErrors() // discard those about the status 401

	b.open(strings.TrimSuffix(root, "/"))
	b.awaitText("#active", "nightly")
	b.awaitText("#ended", query, program)
	b.wantNoCanaries()
	b.auditPage("shared-jobs")
	for _, id := range []string{query, program, running} {
		b.navigateByScript(`document.querySelector('a[href$="jobs/%s"]').click()`, id)
		b.awaitText("#head", id)
		b.awaitText("#timeline", "w1")
		if id != running {
			b.awaitText("#failure b", ".")
		}
		b.wantNoCanaries()
		if id == query {
			b.auditPage("shared-job")
		}
		b.navigateByScript("document.querySelector('nav a').click()")
	}
	b.navigateByScript(`document.querySelector('a[href$="cluster"]').click()`)
	b.awaitText("#workers", "w1")
	b.wantNoCanaries()
	b.navigateByScript(`document.querySelector('#worker-w1 a').click()`)
	b.awaitText("#batches", running)
	b.awaitText("#failures", query, program)
	b.wantNoCanaries()
	b.navigateByScript(`document.querySelector('a[href$="cluster"]').click()`)

	for _, path := range []string{"bad", "jobs/" + program + "/logs", "jobs/" + program + "/report"} {
		b.wantFetchStatus(http.MethodGet, root+path, http.StatusNotFound)
	}
	for _, path := range []string{
		"jobs/" + running + "/pause", "jobs/" + running + "/resume", "jobs/" + running + "/cancel", "jobs/" + program + "/retry",
		"workers/w1/cordon", "workers/w1/uncordon", "workers/w1/drain",
	} {
		b.wantFetchStatus(http.MethodPost, root+path, http.StatusNotFound)
	}
	if job := c.job(running); job.GetPaused() || job.GetEnded() != nil || c.workerState("w1") != "ready" {
		t.Errorf("the worker is %s, and the job is %v", c.workerState("w1"), job)
	}

	// The open tab outlives a restart of the page, and one of the coordinator.
	const offline = "document.getElementById('offline').hidden == %v"
	web.kill()
	b.awaitCondition(offline, false)
	web, again := c.startWeb("--page", page.Host, "--share", "team.key")
	if again != link {
		t.Errorf("the link was %s, and is now %s", link, again)
	}
	b.awaitCondition(offline, true)
	c.coordinator.kill()
	b.awaitCondition(offline, false)
	c.coordinator = c.startCoordinator(c.serverAddress(), c.gossipAddress())
	c.startWorker("w2")
	b.awaitText("#workers", "w2")
	c.waitForLog(web, "no data from the coordinator")
	if strings.Contains(web.log.String(), strings.Trim(page.Path, "/")) {
		t.Errorf("the log has the secret:\n%s", web.log)
	}
}
