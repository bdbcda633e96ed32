//go:build unix

package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"
)

// An alert fires in the second consecutive minute in which its service appears in the log. At the checkpoint, which
// follows minute 2, the alert of "firing" has been sent and that of "pending" is still on hold. The alert of "refused"
// has begun and ended without the receiver having accepted it.
func TestRecord_WebhookAlerts(t *testing.T) {
	r := startFixtureReceiver(newRecordingEnv(t, "webhook-alerts"), nil)
	r.setRefused(func(request webhookRequest) bool { return request.Key.Service == "refused" })
	r.appendToLog("ts,service")
	r.logMinute(0, "firing", "refused")
	r.logMinute(1, "firing", "refused")
	r.logMinute(2, "firing", "pending")
	r.logMinute(3, "pending")
	r.runAlertStream(1, syscall.SIGINT)

	r.logMinute(4, "pending")
	r.runAlertStream(3, syscall.SIGKILL)
	r.saveDump()
}

// The stream repeats the two requests for minute 3, and the receiver must recognize them by their idempotency keys.
func TestUpgrade_ResumesWebhookAlerts(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "webhook-alerts", func(w *testEnv) {
		r := restoreFixtureReceiver(w)
		r.logMinute(5, "other")
		r.logMinute(6, "other")
		want := []string{
			"firing: firing since 00:00 with 2026-01-01T00:01:00",
			"firing: resolved since 00:00 with 2026-01-01T00:02:00",
			"pending: firing since 00:02 with 2026-01-01T00:03:00",
			"refused: firing since 00:00 with 2026-01-01T00:01:00",
			"refused: resolved since 00:00 with 2026-01-01T00:01:00",
			"pending: resolved since 00:02 with 2026-01-01T00:04:00",
		}
		r.runAlertStream(len(want), syscall.SIGINT)

		var got []string
		for _, a := range r.acceptedRequests() {
			got = append(got, fmt.Sprintf("%s: %s since %s with %s", a.Key.Service, a.Status, a.Since.Format("15:04"), a.Row.Minute))
		}
		if !slices.Equal(got, want) {
			w.Errorf("the receiver has accepted\n%q, want\n%q", got, want)
		}
	})
}

// logMinute logs an error of each service. This closes the window of the previous minute.
func (r *fixtureReceiver) logMinute(minute int, services ...string) {
	for _, service := range services {
		r.appendToLog(fmt.Sprintf("2026-01-01 00:%02d:30,%s", minute, service))
	}
}

// runAlertStream runs the stream until the receiver has accepted a total number of requests.
func (r *fixtureReceiver) runAlertStream(total int, stop syscall.Signal) {
	r.Helper()
	const (
		query = "SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, service, count(*) AS n FROM input GROUP BY minute, service"
		job   = "{source: {files: [log.csv]}, follow: {}, stages: [{sql: %q}], sink: {webhook: {url: %q, key: [service], hold: 1m}}}"
	)
	jobFile := r.writeTempJobFile(job, query, r.url)
	r.runUntilCaughtUp(func() bool { return len(r.acceptedRequests()) >= total }, stop, bookmarkedRunArgs("--key", "alerts", jobFile)...)
}

func TestRecord_WebhookRows(t *testing.T) {
	r := startFixtureReceiver(newRecordingEnv(t, "webhook-rows"), nil)
	r.appendToLog("n", "1")
	r.runRowStream(1, syscall.SIGINT)
	r.appendToLog("1", "2")
	r.runRowStream(2, syscall.SIGKILL)

	r.write("in/1.csv", "n\n11\n12\n")
	killer := make(chan func(), 1)
	r.setRefused(func(request webhookRequest) bool {
		if request.Row.N != 12 {
			return false
		}
		(<-killer)()
		return true
	})
	r.runUntilServerKills(killer, r.incrementalArgs()...)
	r.wantNumbers("the receiver", r.acceptedNumbers(), []int{1, 1, 2, 11})
	r.saveDump()
}

// A stream and an incremental job were killed, and repeat some of their requests. The receiver must recognize these by
// their idempotency keys, but must not mistake a new row for a repetition because an equal row was sent earlier.
func TestUpgrade_ResumesWebhookRows(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "webhook-rows", func(w *testEnv) {
		r := restoreFixtureReceiver(w)
		w.appendToLog("1", "3")
		r.runRowStream(3, syscall.SIGINT)
		w.addNumberFile(13)
		w.wantSuccess(w.run(r.incrementalArgs()...), "")
		w.wantNumbers("the receiver", r.acceptedNumbers(), []int{1, 1, 1, 2, 3, 11, 12, 13})
	})
}

// runRowStream runs the stream until the receiver has accepted a number.
func (r *fixtureReceiver) runRowStream(n int, stop syscall.Signal) {
	r.Helper()
	isCaughtUp := func() bool { return slices.Contains(r.acceptedNumbers(), n) }
	r.runUntilCaughtUp(isCaughtUp, stop, bookmarkedRunArgs("--key", "stream", "--follow", "--sql", "FROM input", "log.csv", "-o", r.url)...)
}

func (r *fixtureReceiver) incrementalArgs() []string {
	const job = "{source: {files: [in]}, stages: [{sql: FROM input}], sink: {webhook: {url: %q}}}"
	return bookmarkedRunArgs("--key", "incremental", "--incremental", r.writeTempJobFile(job, r.url))
}

// fixtureReceiver is a webhook's server whose requests can be saved in a fixture. As the manual recommends, it discards
// a request whose idempotency key it has accepted before.
type fixtureReceiver struct {
	*testEnv
	url string

	mu        sync.Mutex
	accepted  []webhookRequest
	isRefused func(webhookRequest) bool
}

// webhookRequest is the body of a request, together with its idempotency key.
type webhookRequest struct {
	IdempotencyKey string
	Status         string
	Since          time.Time
	Key            struct{ Service string } `json:",omitzero"`
	Row            struct {
		Minute string `json:",omitempty"`
		N      int
	}
}

func startFixtureReceiver(w *testEnv, accepted []webhookRequest) *fixtureReceiver {
	r := &fixtureReceiver{testEnv: w, accepted: accepted}
	server := httptest.NewServer(r)
	w.Cleanup(server.Close)
	r.url = server.URL + "/alerts"
	return r
}

func restoreFixtureReceiver(w *testEnv) *fixtureReceiver {
	return startFixtureReceiver(w, decodeJSONLines[webhookRequest](w.read("requests.jsonl")))
}

func (r *fixtureReceiver) saveDump() {
	r.write("requests.jsonl", encodeJSONLines(r.acceptedRequests()))
}

func (r *fixtureReceiver) ServeHTTP(to http.ResponseWriter, from *http.Request) {
	request := webhookRequest{IdempotencyKey: from.Header.Get("Idempotency-Key")}
	if err := json.NewDecoder(from.Body).Decode(&request); err != nil {
		http.Error(to, err.Error(), http.StatusBadRequest)
		return
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	isRepeated := slices.ContainsFunc(r.accepted, func(a webhookRequest) bool { return a.IdempotencyKey == request.IdempotencyKey })
	if r.isRefused != nil && r.isRefused(request) {
		to.WriteHeader(http.StatusServiceUnavailable)
	} else if !isRepeated {
		r.accepted = append(r.accepted, request)
	}
}

func (r *fixtureReceiver) setRefused(isRefused func(webhookRequest) bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isRefused = isRefused
}

func (r *fixtureReceiver) acceptedRequests() []webhookRequest {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.accepted)
}

func (r *fixtureReceiver) acceptedNumbers() (numbers []int) {
	for _, request := range r.acceptedRequests() {
		numbers = append(numbers, request.Row.N)
	}
	slices.Sort(numbers)
	return numbers
}
