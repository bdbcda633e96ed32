// Package webhook is the sink that sends results as alerts to an HTTP endpoint. It decides when an alert fires, repeats
// and resolves, and leaves it to the stream to save that state in its checkpoints.
//
// The package is a driver, which programs link through worker/drivers/webhook.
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
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
)

// A query with windows returns one row for each condition that holds in a window, such as each service with too many
// errors. The key columns of a row identify its alert, which passes through these states:
//
//  1. Pending: the key has appeared. If it disappears before Spec.Hold has passed, nothing is sent.
//  2. Due: the key has lasted for Spec.Hold, so "firing" must be sent, even if the key disappears meanwhile.
//  3. Firing: the server has accepted the request. It is sent again every Spec.Repeat, if that is set.
//  4. Resolved: a window lacks the key. The alert is forgotten once the server has accepted "resolved".
//
// These durations are measured between the starts of windows, so a replay makes the same decisions.

// Webhook is a sink that sends one HTTP request when an alert begins and another when it ends. It retries failed
// requests. To detect the end of an alert, it needs a separate Commit for each window, even for an empty window. If
// results don't belong to a window, each row fires one alert. The receiver can't store committed offsets, so the sink's
// state is kept in the stream's checkpoint.
type Webhook struct {
	Spec *pb.Webhook
	// Network limits the addresses that the sink may connect to.
	Network *netpolicy.Rules
	// JobName appears in each request. IdempotencyScope identifies the job in the requests' idempotency keys.
	JobName, IdempotencyScope string
	// IsFiniteJob is true for a finite job, and false for a stream.
	IsFiniteJob bool
	// DryRunOutput is an optional writer that receives the requests. If it is set, nothing is sent to the server.
	DryRunOutput io.Writer
	// Log is the logger for failed requests.
	Log *slog.Logger

	checkpointState
	lastWindowAt  time.Time // the time of the last window
	lastFailureAt time.Time // the time of the last failed request; zero if none
	client        *netpolicy.HTTPClient
	sink.RejectHandler
}

// checkpointState is a webhook's state. Checkpoints store its fields by name, so don't rename them.
type checkpointState struct {
	Alerts map[string]*alert `json:",omitempty"`
	// SentCountsByRowHash counts the rows that a stream has sent outside of windows. The key is a hash of the row. See
	// nextRowRequestID.
	SentCountsByRowHash map[uint32]uint64 `json:"Sent,omitempty"`
}

// alert is an alert that is still firing, or that has ended without the server having been notified yet. Checkpoints
// store its fields by name, so don't rename them.
type alert struct {
	KeyColumns json.RawMessage `json:"Key"` // the columns that identify the alert
	Row        json.RawMessage // the alert's latest row
	StartedAt  time.Time       `json:"Since"`
	LastSentAt time.Time       `json:"Told"`  // when the server last accepted a request for the alert; zero if never
	SentCount  int             `json:"Times"` // how many requests for the alert the server has accepted
	IsDue      bool            `json:"Due"`   // the alert has lasted long enough to be sent
	IsResolved bool            `json:"Over"`
}

// alertPayload is the body of a request.
type alertPayload struct {
	Status    string          `json:"status"`
	JobName   string          `json:"alert"`
	Key       json.RawMessage `json:"key"`
	StartedAt time.Time       `json:"since"`
	Row       json.RawMessage `json:"row"`
}

// States of an alert.
const (
	statusFiring   = "firing"
	statusResolved = "resolved"
)

// requestTimeout is the timeout of a request. A failed request is sent again after alertRetryDelay, or when a window
// closes.
const (
	requestTimeout  = 5 * time.Second
	alertRetryDelay = 10 * time.Second
)

// Fence prepares the client. All state comes from the checkpoint.
func (w *Webhook) Fence(ctx context.Context) ([]byte, error) {
	if w.Alerts == nil {
		w.Alerts = map[string]*alert{}
	}
	if w.SentCountsByRowHash == nil {
		w.SentCountsByRowHash = map[uint32]uint64{}
	}
	if w.client == nil {
		w.client = w.Network.NewHTTPClient(netpolicy.Webhook, requestTimeout)
	}
	return w.LastOffsets(ctx)
}

// LastOffsets checks that the webhook's address is allowed. A webhook keeps no committed offsets.
func (w *Webhook) LastOffsets(context.Context) ([]byte, error) {
	_, _, err := w.allowedAddress()
	return nil, err
}

// allowedAddress returns the webhook's URL, and its host and port. It fails if the network rules forbid that address.
func (w *Webhook) allowedAddress() (*url.URL, string, error) {
	to, err := url.Parse(w.Spec.GetUrl())
	if err != nil {
		return nil, "", processor.Fatal("sink.webhook.url can't be read: write https://host/path")
	}
	_, err = w.Network.Authorize(netpolicy.Webhook, netpolicy.HostPort(to))
	return to, netpolicy.HostPort(to), err
}

// MarshalState returns the webhook's state as JSON, to be stored in a checkpoint.
func (w *Webhook) MarshalState() ([]byte, error) { return json.Marshal(w.checkpointState) }

// UnmarshalState restores the state that MarshalState returned.
func (w *Webhook) UnmarshalState(state []byte) error {
	return json.Unmarshal(state, &w.checkpointState)
}

// Commit takes either the rows of one window, or rows that belong to no window. A firing alert ends when a window
// has no row with the alert's key.
func (w *Webhook) Commit(ctx context.Context, r *sink.EpochResults, offsets []byte) error {
	list, err := w.parseRows(r)
	if err != nil {
		return err
	}
	now := r.ClosedWindowStart
	if now.IsZero() {
		return w.sendRows(ctx, list, offsets)
	}

	rows := map[string]keyedRow{}
	for _, row := range list {
		rows[string(row.keyIdentity)] = row
	}
	for key, row := range rows {
		a := w.Alerts[key]
		if a == nil {
			a = &alert{KeyColumns: row.keyJSON, StartedAt: now}
			w.Alerts[key] = a
		}
		// Update the row, unless the alert's first request is waiting for a retry, which must send the same row.
		a.IsResolved = false
		if !a.IsDue || !a.LastSentAt.IsZero() {
			a.Row = row.rowJSON
		}
	}

	for key, a := range w.Alerts {
		if _, there := rows[key]; !there {
			a.IsResolved = true
		}
	}
	w.lastWindowAt = now
	return w.sendDueAlerts(ctx, now)
}

// RetryFailed repeats failed requests.
func (w *Webhook) RetryFailed(ctx context.Context) error {
	if w.lastFailureAt.IsZero() || time.Since(w.lastFailureAt) < alertRetryDelay {
		return nil
	}
	return w.sendDueAlerts(ctx, w.lastWindowAt)
}

// httpStatusError is the error for an HTTP response with an error status.
type httpStatusError struct{ status string }

func (e httpStatusError) Error() string { return "the webhook answers " + e.status }

// sendDueAlerts sends the requests that are due. An unresponsive server doesn't block the stream. If the server refuses
// one alert, the other alerts are still sent.
func (w *Webhook) sendDueAlerts(ctx context.Context, now time.Time) error {
	w.lastFailureAt = time.Time{}

	// Mark all alerts before sending any, because an unresponsive server ends the loop below early.
	unsent := map[string][]string{}
	for key, a := range w.Alerts {
		unsent[key] = a.markDueStatuses(now, w.Spec)
	}
	for _, key := range slices.Sorted(maps.Keys(w.Alerts)) {
		err := w.sendAlertStatuses(ctx, w.Alerts[key], unsent[key], now)
		if _, isFatal := errors.AsType[*processor.Failure](err); isFatal || ctx.Err() != nil {
			return err
		}
		if err != nil {
			w.lastFailureAt = time.Now()
			w.Log.Warn("the webhook did not accept an alert; retrying", "alert", key, "error", err)
			if _, hasResponded := errors.AsType[httpStatusError](err); !hasResponded {
				return nil
			}
			continue
		}
		if w.Alerts[key].IsResolved {
			delete(w.Alerts, key)
		}
	}
	return nil
}

func (w *Webhook) sendAlertStatuses(ctx context.Context, a *alert, unsent []string, now time.Time) error {
	for _, status := range unsent {
		if err := w.postAlertStatus(ctx, a, status); err != nil {
			return err
		}
		a.LastSentAt = now
		a.SentCount++
	}
	return nil
}

// markDueStatuses returns the statuses (firing, resolved, or both) that must be sent to the server now. It sets a.IsDue
// when the alert has lasted long enough.
func (a *alert) markDueStatuses(now time.Time, spec *pb.Webhook) []string {
	repeat := spec.GetRepeat().AsDuration()
	wasSent := !a.LastSentAt.IsZero()
	switch {
	case wasSent && a.IsResolved:
		return []string{statusResolved}
	case wasSent && repeat > 0 && now.Sub(a.LastSentAt) >= repeat:
		return []string{statusFiring}
	case !wasSent && a.IsResolved && a.IsDue: // the alert began and ended while the server was down
		return []string{statusFiring, statusResolved}
	case !wasSent && !a.IsResolved && now.Sub(a.StartedAt) >= spec.GetHold().AsDuration():
		a.IsDue = true
		return []string{statusFiring}
	}
	return nil
}

func (w *Webhook) postAlertStatus(ctx context.Context, a *alert, status string) error {
	identity := fmt.Sprintf("%s %d %d %s", a.KeyColumns, a.StartedAt.UnixNano(), a.SentCount, status)
	payload := alertPayload{Status: status, JobName: w.JobName, Key: a.KeyColumns, StartedAt: a.StartedAt.UTC(), Row: a.Row}
	return w.post(ctx, payload, identity)
}

// maxResponseBytes is how much of a response is read. The next request can reuse the connection only if the response
// was read to its end.
const maxResponseBytes = 64 << 10

// post sends a request. Retries of a request must pass the same identity.
func (w *Webhook) post(ctx context.Context, payload alertPayload, identity string) error {
	body, err := json.Marshal(payload)
	if err != nil {
		return err
	}
	if w.DryRunOutput != nil {
		_, err := w.DryRunOutput.Write(append(body, '\n'))
		return err
	}

	request, err := http.NewRequestWithContext(ctx, http.MethodPost, w.Spec.GetUrl(), bytes.NewReader(body))
	if err != nil {
		return processor.Fatal("sink.webhook.url: %v", err)
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Idempotency-Key", fmt.Sprintf("%x", sha256.Sum256([]byte(w.IdempotencyScope+" "+identity)))[:32])
	response, err := w.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()

	_, _ = io.CopyN(io.Discard, response.Body, maxResponseBytes)
	switch response.StatusCode {
	case http.StatusBadRequest, http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity: // a retry would get the same answer
		return w.Reject(body, httpStatusError{response.Status}.Error())
	}
	if response.StatusCode >= http.StatusMultipleChoices {
		return httpStatusError{response.Status}
	}
	return nil
}

const missingKeyColumnFormat = "the results have no column %q to use as the alert key"

// keyedRow is a result row and the values of its key columns, both as JSON.
type keyedRow struct {
	keyJSON, rowJSON json.RawMessage
	// keyIdentity and rowIdentity are the same values in the form that checkpoints and request IDs depend on. See
	// format.FormatIdentityLines.
	keyIdentity, rowIdentity []byte
}

// parseRows returns the results in order.
func (w *Webhook) parseRows(r *sink.EpochResults) (rows []keyedRow, err error) {
	text := slices.Clip(r.Text)
	identityText := text
	for _, batch := range r.Records {
		text = append(text, sink.EncodeJSONLines(batch, r.OnNote)...)
		identityText = append(identityText, format.FormatIdentityLines(batch)...)
	}

	identities := slices.Collect(bytes.Lines(identityText))
	for line := range bytes.Lines(text) {
		row := keyedRow{rowJSON: bytes.Clone(bytes.TrimSpace(line)), rowIdentity: bytes.Clone(bytes.TrimSpace(identities[len(rows)]))}
		row.keyIdentity, err = w.extractKey(row.rowIdentity)
		if err != nil {
			return nil, err
		}
		row.keyJSON, err = w.extractKey(row.rowJSON)
		if err != nil { // a Go struct's JSON may omit a column that the identity has
			row.keyJSON = row.keyIdentity
		}
		rows = append(rows, row)
	}
	return rows, nil
}

// extractKey returns a JSON object with only the key columns of a row.
func (w *Webhook) extractKey(row []byte) ([]byte, error) {
	var columns map[string]json.RawMessage
	if err := json.Unmarshal(row, &columns); err != nil {
		return nil, processor.Fatal("a webhook needs rows with columns, but the last stage writes text that is not a JSON object")
	}
	key := map[string]json.RawMessage{}
	for _, name := range w.Spec.GetKey() {
		value, known := columns[name]
		if !known {
			return nil, processor.Fatal(missingKeyColumnFormat, name)
		}
		key[name] = value
	}
	return json.Marshal(key)
}

// Close closes the idle connections.
func (w *Webhook) Close() error {
	if w.client != nil {
		w.client.CloseIdleConnections()
	}
	return nil
}
