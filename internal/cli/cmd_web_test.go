package cli

import (
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"
)

// browser gets pages.
type browser struct {
	*testing.T
	at *url.URL
}

func (b *browser) get(path, host string) (status int, text string) {
	b.Helper()
	to := *b.at
	to.Path, to.RawQuery, _ = strings.Cut(path, "?")
	r, err := http.NewRequestWithContext(b.Context(), http.MethodGet, to.String(), nil)
	if err != nil {
		b.Fatal(err)
	}
	r.Host = host
	got, err := http.DefaultClient.Do(r)
	if err != nil {
		b.Fatal(err)
	}
	defer got.Body.Close()
	body, err := io.ReadAll(got.Body)
	if err != nil {
		b.Fatal(err)
	}
	return got.StatusCode, string(body)
}

func TestWeb(t *testing.T) {
	c := bookCluster(t)
	id := c.submit("--name", "<b>bold</b>", "--shell", "--command", "echo spoken >&2; exit 3", "--retries", "0", "books/a.txt")
	c.want(c.ask("watch", "-q", id), 1, "", "status 3")
	w := c.serve("web", "--page", "127.0.0.1:0", "--server", c.coordinator.facts["listen"])
	at, err := url.Parse(w.facts["address"])
	if err != nil {
		t.Fatal(err)
	}
	b, home := &browser{t, at}, at.Path
	for logs := ""; !strings.Contains(logs, "spoken") && !t.Failed(); { // the worker flushes its log after the job ends
		_, logs = b.get(home+"jobs/"+id+"/logs", "")
	}
	for _, step := range []struct {
		path, host string
		status     int
		want       string
	}{
		{"/", "", http.StatusUnauthorized, "The key that"},
		{"/jobs/" + id, "", http.StatusUnauthorized, "The key that"},
		{"/?key=wrong", "", http.StatusUnauthorized, "The key that"},
		{home, "elsewhere.example", http.StatusMisdirectedRequest, "millrace web"},
		{"/?key=" + strings.Trim(home, "/"), "", http.StatusOK, `<a href="` + home + "jobs/" + id + `">`},
		{home, "", http.StatusOK, "<td>w1</td>"},
		{home, "", http.StatusOK, "&lt;b&gt;bold&lt;/b&gt;"},
		{home + "jobs/" + id, "", http.StatusOK, "exited with status 3"},
		{home + "jobs/" + id + "/logs", "", http.StatusOK, "w1 batch 2: spoken"},
		{home + "jobs/nobody", "", http.StatusNotFound, "there is no job"},
		{"/web.css", "", http.StatusOK, "table"},
	} {
		status, text := b.get(step.path, step.host)
		if status != step.status || !strings.Contains(text, step.want) || status == http.StatusUnauthorized && strings.Contains(text, id) {
			t.Errorf("%s of %q: status %d, want %d with %s:\n%s", step.path, step.host, status, step.status, step.want, text)
		}
	}
	c.want(c.ask("web", "--page", "0.0.0.0:7480"), 2, "", "ssh -L")
}
