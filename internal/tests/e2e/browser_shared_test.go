//go:build linux && cgo

package e2e

import (
	"fmt"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// canaryPattern matches the texts in the jobs' input, commands and errors.
var canaryPattern = regexp.MustCompile(`(?i).{0,80}(SECRET|v::INT).{0,80}`)

// nginxProxyConfig has the location that the guide recommends, in a server that compresses pages as Debian's does. It
// refuses a request with a Referer, which would reveal the secret to other applications on the same host.
const nginxProxyConfig = `daemon off; master_process off; pid nginx.pid; events {}
http {
	client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
	access_log off;
	gzip on;
	server {
		listen 127.0.0.1:%s ssl;
		ssl_certificate front/coordinator.crt;
		ssl_certificate_key front/coordinator.key;
		if ($http_referer) { return 400; }
		location /millrace/ {
			proxy_pass http://%s/;
			access_log off;
			error_log /dev/null;
		}
	}
}`

// startNginx starts nginx as a reverse proxy with TLS, which serves a page below a path. It returns the address of that
// path.
func (c *cluster) startNginx(page *url.URL) string {
	if got := c.run("admin", "certs", "front"); got.status != 0 {
		c.Fatalf("certs: %+v", got)
	}
	port := must.Get(harness.FreePorts(1))[0]
	c.write("nginx.conf", fmt.Sprintf(nginxProxyConfig, port, page.Host))
	c.members["nginx"] = c.spawn("nginx", "-p", c.dir, "-c", "nginx.conf", "-e", "stderr")
	c.eventually("nginx listens", func() bool {
		conn, err := net.Dial("tcp", loopbackAddresses(port))
		return err == nil && conn.Close() == nil
	})
	return "https://team.example:" + port + "/millrace"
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
	needTool(t, "nginx", "nginx")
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
	proxy := c.startNginx(page)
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

	// nginx changes a strong ETag when it compresses a page, which must not defeat the check for changes.
	b.awaitCondition(`(fetch(%[1]q).then(r => fetch(%[1]q, {headers: {'If-None-Match': r.headers.get('ETag')}}))
		.then(r => window.unchanged ||= r.status == 304), window.unchanged)`, root+"jobs/"+query)

	// The open tab outlives a restart of the page, and one of the coordinator.
	web.kill()
	b.awaitText("#offline:not([hidden])", "Millrace doesn't answer", "s old")
	web, again := c.startWeb("--page", page.Host, "--share", "team.key")
	if again != link {
		t.Errorf("the link was %s, and is now %s", link, again)
	}
	b.awaitText("#offline[hidden]")
	c.coordinator.kill()
	b.awaitText("#offline:not([hidden])", "The coordinator doesn't answer", "s old")
	c.coordinator = c.startCoordinator(c.serverAddress(), c.gossipAddress())
	c.startWorker("w2")
	b.awaitText("#workers", "w2")
	c.waitForLog(web, "no data from the coordinator")
	if strings.Contains(web.log.String(), strings.Trim(page.Path, "/")) {
		t.Errorf("the log has the secret:\n%s", web.log)
	}
}
