// Package webhook is the sink that sends results as alerts to an HTTP endpoint.
package webhook

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
)

// Webhook is a sink that sends one HTTP request when an alert begins and another when it ends. It retries failed
// requests. To detect the end of an alert, it needs a separate Commit for each window, even for an empty window.
// If results don't belong to a window, each row fires one alert. The receiver can't store committed offsets, so the sink's
// state is kept in the stream's checkpoint.
type Webhook struct {
	To *pb.Webhook
	// Network limits the addresses that the sink may connect to.
	Network *network.Rules
	// Name is the job's name, and Job is its identifier.
	Name, Job string
	// Ends is true for a finite job, and false for a stream.
	Ends bool
	// Print is an optional writer that receives the requests. If it is set, nothing is sent to the server.
	Print io.Writer
	// Log is the logger for failed requests.
	Log *slog.Logger

	memory
	now    time.Time // the time of the last window
	failed time.Time // the time of the last failed request; zero if none
	client *network.Client
	sink.Rejects
}

// memory is a webhook's state. Checkpoints store its fields by name, so don't rename them.
type memory struct {
	Alerts map[string]*alert `json:",omitempty"`
	// Sent counts the rows that a stream has sent outside of windows. The key is a hash of the row. See identify.
	Sent map[uint32]uint64 `json:"Sent,omitempty"`
}

// alert is an alert that is still firing, or that has ended without the server being told yet. Checkpoints store
// its fields by name, so don't rename them.
type alert struct {
	Key   json.RawMessage `json:"Key"` // the columns that identify the alert
	Row   json.RawMessage // the alert's latest row
	Since time.Time       `json:"Since"`
	Told  time.Time       `json:"Told"`  // when the server last accepted a request for the alert; zero if never
	Times int             `json:"Times"` // how many requests for the alert the server has accepted
	Due   bool            `json:"Due"`   // the alert has lasted long enough to be sent
	Over  bool            `json:"Over"`
}

// request is the body of a request.
type request struct {
	Status string          `json:"status"`
	Alert  string          `json:"alert"`
	Key    json.RawMessage `json:"key"`
	Since  time.Time       `json:"since"`
	Row    json.RawMessage `json:"row"`
}

// States of an alert.
const (
	firing   = "firing"
	resolved = "resolved"
)

// sendWithin is the timeout of a request. A failed request is sent again after retryAfter, or when a window
// closes.
const (
	sendWithin = 5 * time.Second
	retryAfter = 10 * time.Second
)

// Fence prepares the client. All state comes from the checkpoint.
func (w *Webhook) Fence(ctx context.Context) ([]byte, error) {
	if w.Alerts == nil {
		w.Alerts = map[string]*alert{}
	}
	if w.Sent == nil {
		w.Sent = map[uint32]uint64{}
	}
	if w.client == nil {
		w.client = w.Network.Client(network.Webhook, sendWithin)
	}
	return w.Last(ctx)
}

// Last checks that the webhook's address is allowed. A webhook keeps no committed offsets.
func (w *Webhook) Last(context.Context) ([]byte, error) {
	_, _, err := w.address()
	return nil, err
}

// address returns the webhook's URL, and its host and port. It fails if the network rules forbid that address.
func (w *Webhook) address() (*url.URL, string, error) {
	to, err := url.Parse(w.To.GetUrl())
	if err != nil {
		return nil, "", processor.Fatal("sink.webhook.url can't be read: write https://host/path")
	}
	_, err = w.Network.Access(network.Webhook, network.AddressOf(to))
	return to, network.AddressOf(to), err
}

// Remember returns the webhook's state as JSON, to be stored in a checkpoint.
func (w *Webhook) Remember() ([]byte, error) { return json.Marshal(w.memory) }

// Recall restores the state that Remember returned.
func (w *Webhook) Recall(what []byte) error { return json.Unmarshal(what, &w.memory) }

// Commit takes either the rows of one window, or rows that belong to no window. A firing alert ends when a window
// has no row with the alert's key.
func (w *Webhook) Commit(ctx context.Context, r *sink.Results, offsets []byte) error {
	list, err := w.rows(r)
	if err != nil {
		return err
	}
	now := r.Ended
	if now.IsZero() {
		return w.sendRows(ctx, list, offsets)
	}
	rows := map[string]json.RawMessage{}
	for _, row := range list {
		rows[string(row.key)] = row.text
	}
	for key, row := range rows {
		a := w.Alerts[key]
		if a == nil {
			a = &alert{Key: json.RawMessage(key), Since: now}
			w.Alerts[key] = a
		}
		// Update the row, unless the alert's first request is waiting for a retry, which must send the same row.
		a.Over = false
		if !a.Due || !a.Told.IsZero() {
			a.Row = row
		}
	}
	for key, a := range w.Alerts {
		if _, there := rows[key]; !there {
			a.Over = true
		}
	}
	w.now = now
	return w.sendDue(ctx, now)
}

// Retry repeats failed requests.
func (w *Webhook) Retry(ctx context.Context) error {
	if w.failed.IsZero() || time.Since(w.failed) < retryAfter {
		return nil
	}
	return w.sendDue(ctx, w.now)
}

// refusal is the error for an HTTP response with an error status.
type refusal struct{ status string }

func (r refusal) Error() string { return "the webhook answers " + r.status }

// sendDue sends the requests that are due. An unresponsive server doesn't block the stream. If the server refuses
// one alert, the other alerts are still sent.
func (w *Webhook) sendDue(ctx context.Context, now time.Time) error {
	w.failed = time.Time{}
	unsent := map[string][]string{}
	for key, a := range w.Alerts {
		unsent[key] = a.unsent(now, w.To)
	}
	for _, key := range slices.Sorted(maps.Keys(w.Alerts)) {
		err := w.sendAlert(ctx, w.Alerts[key], unsent[key], now)
		if _, wrong := errors.AsType[*processor.Failure](err); wrong || ctx.Err() != nil {
			return err
		}
		if err != nil {
			w.failed = time.Now()
			w.Log.Warn("the webhook did not accept an alert; retrying", "alert", key, "error", err)
			if _, answers := errors.AsType[refusal](err); !answers {
				return nil
			}
			continue
		}
		if w.Alerts[key].Over {
			delete(w.Alerts, key)
		}
	}
	return nil
}

func (w *Webhook) sendAlert(ctx context.Context, a *alert, unsent []string, now time.Time) error {
	for _, status := range unsent {
		if err := w.send(ctx, a, status); err != nil {
			return err
		}
		a.Told = now
		a.Times++
	}
	return nil
}

// unsent returns the alert states (firing, resolved, or both) that must be sent to the server now.
func (a *alert) unsent(now time.Time, to *pb.Webhook) []string {
	repeat := to.GetRepeat().AsDuration()
	switch {
	case !a.Told.IsZero() && a.Over:
		return []string{resolved}
	case !a.Told.IsZero() && repeat > 0 && now.Sub(a.Told) >= repeat:
		return []string{firing}
	case a.Told.IsZero() && a.Over && a.Due:
		return []string{firing, resolved}
	case a.Told.IsZero() && !a.Over && now.Sub(a.Since) >= to.GetHold().AsDuration():
		a.Due = true
		return []string{firing}
	}
	return nil
}

func (w *Webhook) send(ctx context.Context, a *alert, status string) error {
	identity := fmt.Sprintf("%s %d %d %s", a.Key, a.Since.UnixNano(), a.Times, status)
	return w.post(ctx, request{Status: status, Alert: w.Name, Key: a.Key, Since: a.Since.UTC(), Row: a.Row}, identity)
}

// maxAnswerBytes is how much of a response is read. The next request can reuse the connection only if the response
// was read to its end.
const maxAnswerBytes = 64 << 10

// post sends a request. Retries of a request must pass the same identity.
func (w *Webhook) post(ctx context.Context, r request, identity string) error {
	body, err := json.Marshal(r)
	if err != nil {
		return err
	}
	if w.Print != nil {
		_, err := w.Print.Write(append(body, '\n'))
		return err
	}
	post, err := http.NewRequestWithContext(ctx, http.MethodPost, w.To.GetUrl(), bytes.NewReader(body))
	if err != nil {
		return processor.Fatal("sink.webhook.url: %v", err)
	}
	post.Header.Set("Content-Type", "application/json")
	post.Header.Set("Idempotency-Key", fmt.Sprintf("%x", sha256.Sum256([]byte(w.Job+" "+identity)))[:32])
	answer, err := w.client.Do(post)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	_, _ = io.CopyN(io.Discard, answer.Body, maxAnswerBytes)
	switch answer.StatusCode {
	case http.StatusBadRequest, http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity: // a retry would get the same answer
		return w.Reject(body, refusal{answer.Status}.Error())
	}
	if answer.StatusCode >= http.StatusMultipleChoices {
		return refusal{answer.Status}
	}
	return nil
}

const lacksKey = "the results have no column %q to use as the alert key"

// row is a result row and the values of its key columns, both as JSON.
type row struct{ key, text json.RawMessage }

// rows returns the results in order.
func (w *Webhook) rows(r *sink.Results) (rows []row, _ error) {
	text := slices.Clip(r.Text)
	for _, batch := range r.Records {
		text = append(text, sink.JSONLines(batch, r.Note)...)
	}
	for line := range bytes.Lines(text) {
		var columns map[string]json.RawMessage
		if err := json.Unmarshal(line, &columns); err != nil {
			return nil, processor.Fatal("an alert is a row with columns, and the last stage writes text")
		}
		key := map[string]json.RawMessage{}
		for _, name := range w.To.GetKey() {
			value, known := columns[name]
			if !known {
				return nil, processor.Fatal(lacksKey, name)
			}
			key[name] = value
		}
		id, err := json.Marshal(key)
		if err != nil {
			return nil, err
		}
		rows = append(rows, row{id, bytes.Clone(bytes.TrimSpace(line))})
	}
	return rows, nil
}

// Close closes the idle connections.
func (w *Webhook) Close() error {
	if w.client != nil {
		w.client.CloseIdleConnections()
	}
	return nil
}
