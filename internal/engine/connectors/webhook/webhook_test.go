package webhook

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sinktest"
)

// The receiver gets each alert once, however many windows the alert lasts, and even if the receiver is down at
// first.
func TestAlerts_AreSentOnceDespiteOutages(t *testing.T) {
	var told, keys []string
	down, refused := false, 0
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var said alertPayload
		if err := json.NewDecoder(r.Body).Decode(&said); err != nil {
			t.Error(err)
		}
		if keys = append(keys, r.Header.Get("Idempotency-Key")); down {
			refused++
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		told = append(told, said.Status+" "+string(said.Key)+" "+said.StartedAt.Format("15:04"))
	}))
	defer server.Close()
	to := &pb.Webhook{Url: server.URL, Key: []string{"service"}, Hold: durationpb.New(time.Minute), Repeat: durationpb.New(time.Hour)}
	w := &Webhook{Spec: to, JobName: "errors", IdempotencyScope: "job-1", Log: slog.New(slog.DiscardHandler)}
	if _, err := w.Fence(t.Context()); err != nil {
		t.Fatal(err)
	}
	start := time.Date(2026, 1, 1, 8, 0, 0, 0, time.UTC)
	for _, s := range []struct {
		minute int
		down   bool
		true   string // the services whose alert condition holds
		want   []string
	}{
		{0, false, "ab", nil}, // the alerts have not lasted long enough
		{1, true, "b", nil},   // alert "a" ends before it is sent
		{2, false, "b", []string{`firing {"service":"b"} 08:00`}},
		{3, false, "b", nil},
		{63, false, "bc", []string{`firing {"service":"b"} 08:00`}}, // alert "b" is still firing, so it is repeated
		{64, true, "", nil},
		{65, false, "", []string{`resolved {"service":"b"} 08:00`}},
		{66, false, "b", nil}, // a new alert for b
		{67, false, "b", []string{`firing {"service":"b"} 09:06`}},
		{68, true, "", nil},
		{69, true, "d", nil},
		{70, true, "d", nil},
		{71, true, "", nil}, // alert "d" ends while the receiver is down
		{72, false, "", []string{`resolved {"service":"b"} 09:06`, `firing {"service":"d"} 09:09`, `resolved {"service":"d"} 09:09`}},
	} {
		told, down = nil, s.down
		r := &sink.EpochResults{ClosedWindowStart: start.Add(time.Duration(s.minute) * time.Minute)}
		for _, service := range s.true {
			r.Text = fmt.Appendf(r.Text, "{\"service\":\"%c\",\"failed\":%d}\n", service, s.minute)
		}
		if err := w.Commit(t.Context(), r, nil); err != nil {
			t.Fatal(err)
		}
		if !slices.Equal(told, s.want) {
			t.Errorf("in minute %d it was told %q, and not %q", s.minute, told, s.want)
		}
		memory, err := w.MarshalState()
		if err != nil {
			t.Fatal(err)
		}
		// Continue with a new Webhook, as if the stream had moved to another machine.
		w = &Webhook{Spec: to, JobName: "errors", IdempotencyScope: "job-1", Log: slog.New(slog.DiscardHandler)}
		if _, err := w.Fence(t.Context()); err != nil {
			t.Fatal(err)
		}
		if err := w.UnmarshalState(memory); err != nil {
			t.Fatal(err)
		}
	}
	slices.Sort(keys) // a retry has the same idempotency key as the refused request
	if all := len(keys); all-len(slices.Compact(keys)) != refused {
		t.Errorf("%d requests had these keys: %q", all, keys)
	}
}

// An alert that is refused or redirected is reported, and doesn't block the other alerts.
func TestAlerts_RefusedAlertDoesNotBlockOthers(t *testing.T) {
	var told []string
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var said alertPayload
		if err := json.NewDecoder(r.Body).Decode(&said); err != nil {
			t.Errorf("%s %s: %v", r.Method, r.URL, err)
		}
		switch key := string(said.Key); key {
		case `{"service":"a"}`:
			w.WriteHeader(http.StatusBadRequest)
		case `{"service":"b"}`:
			http.Redirect(w, r, "/elsewhere", http.StatusFound)
		default:
			told = append(told, key)
		}
	}))
	defer server.Close()
	var log bytes.Buffer
	w := &Webhook{Spec: &pb.Webhook{Url: server.URL + "/secret", Key: []string{"service"}}, Log: slog.New(slog.NewTextHandler(&log, nil))}
	if _, err := w.Fence(t.Context()); err != nil {
		t.Fatal(err)
	}
	rejected := sinktest.CollectRejects(w)
	r := &sink.EpochResults{ClosedWindowStart: time.Unix(1_700_000_000, 0), Text: []byte("{\"service\":\"a\"}\n{\"service\":\"b\"}\n{\"service\":\"c\"}\n")}
	if err := w.Commit(t.Context(), r, nil); err != nil {
		t.Fatal(err)
	}
	server.Close()
	if err := w.sendDueAlerts(t.Context(), w.lastWindowAt); err != nil {
		t.Fatal(err)
	}
	if said := log.String(); !slices.Equal(told, []string{`{"service":"c"}`}) || len(*rejected) != 1 || !strings.Contains(said, "302") || strings.Contains(said, "secret") {
		t.Errorf("%q were sent and %q dead-lettered\n%s", told, *rejected, said)
	}
}

// If the query has no window, each row is sent as a separate request, even if it equals an earlier row. After a
// failure, the rows since the checkpoint are sent again. They must keep their idempotency keys, even if they now
// come in different epochs or in a different order.
func TestRows_KeepIdempotencyKeysOnReplay(t *testing.T) {
	var sent []string
	rows := map[string]string{} // the rows received, by their Idempotency-Key header
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		var said alertPayload
		if err := json.NewDecoder(r.Body).Decode(&said); err != nil {
			t.Error(err)
		}
		sent, rows[r.Header.Get("Idempotency-Key")] = append(sent, string(said.Row)), string(said.Row)
	}))
	defer server.Close()
	const a, b = `{"card":1,"n":2}`, `{"card":1,"n":3}`
	run := func(checkpoint []byte, epochs ...string) []byte {
		w := &Webhook{Spec: &pb.Webhook{Url: server.URL, Key: []string{"card"}}, IdempotencyScope: "job-1"}
		err := w.UnmarshalState(checkpoint)
		if err == nil {
			_, err = w.Fence(t.Context())
		}
		for i, text := range epochs {
			err = cmp.Or(err, w.Commit(t.Context(), &sink.EpochResults{Text: []byte(text)}, fmt.Append(nil, "offsets", i)))
		}
		next, unsaved := w.MarshalState()
		if err := cmp.Or(err, unsaved); err != nil {
			t.Fatal(err)
		}
		return next
	}
	checkpoint := run([]byte("{}"), a+"\n"+b+"\n"+a)
	run(checkpoint, a, b)
	run(checkpoint, b+"\n"+a)
	if !slices.Equal(sent, []string{a, b, a, a, b, b, a}) || !slices.Equal(slices.Sorted(maps.Values(rows)), []string{a, a, a, b, b}) {
		t.Errorf("sent %q with the keys %q", sent, rows)
	}
}

// Checkpoints store alerts by their keys. A timestamp in a key has the form that DuckDB writes.
func TestAlerts_TimestampKeyMatchesEarlierCheckpoint(t *testing.T) {
	var requests bytes.Buffer
	w := &Webhook{Spec: &pb.Webhook{Url: "http://localhost", Key: []string{"day"}}, DryRunOutput: &requests}
	must.OK(t, w.UnmarshalState([]byte(`{"Alerts": {"{\"day\":\"1970-01-01 00:00:00+00\"}": {"Told": "2026-01-01T08:00:00Z"}}}`)))
	schema := arrow.NewSchema([]arrow.Field{{Name: "day", Type: arrow.FixedWidthTypes.Timestamp_s}}, nil)
	rows, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"day": 0}, {"day": 86400}]`))
	must.OK(t, err)

	window := time.Date(2026, 1, 1, 8, 1, 0, 0, time.UTC)
	must.OK(t, w.Commit(t.Context(), &sink.EpochResults{ClosedWindowStart: window, Records: []arrow.RecordBatch{rows}}, nil))
	const want = `{"status":"firing","alert":"","key":{"day":"1970-01-02T00:00:00Z"},"since":"2026-01-01T08:01:00Z","row":{"day":"1970-01-02T00:00:00Z"}}`
	if got := strings.TrimSpace(requests.String()); got != want {
		t.Errorf("got %s, want only the new alert", got)
	}
}
