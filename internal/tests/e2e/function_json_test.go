//go:build unix

package e2e

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
)

// The key is a column that the struct's JSON omits.
func TestGoResult_ReachesWebhookAsEncodingJSON(t *testing.T) {
	w := newQuickEnv(t)
	w.binary = functionsBinary
	requests := make(chan string, 10)
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		var body struct{ Key, Row json.RawMessage }
		if err := json.NewDecoder(r.Body).Decode(&body); err != nil {
			t.Error(err)
		}
		requests <- string(body.Key) + " " + string(body.Row)
	}))
	defer server.Close()

	w.write("job.yaml", "{source: {records: [a]}, stages: [{function: tagged}], sink: {webhook: {url: '"+server.URL+"', key: [note]}}}")
	w.runOK("run", "job.yaml")
	if len(requests) != 1 {
		t.Fatalf("got %d requests, want 1", len(requests))
	}
	if got, want := <-requests, `{"note":""} {"line":"a","place":{"region":"eu"},"bytes":"YWL/"}`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
