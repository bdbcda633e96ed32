package webhook

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
)

// Check fails if the address is not allowed. For a job that ends, the server must also accept a connection.
func (w *Webhook) Check(ctx context.Context) error {
	to, address, err := w.address()
	if err != nil || !w.Ends {
		return err
	}
	if proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: to}); proxy != nil {
		return nil // only a request would reach the server
	}
	conn, err := (&net.Dialer{Timeout: sendWithin}).DialContext(ctx, "tcp", address)
	if err != nil {
		return processor.Unable("connect to the webhook: %v: check sink.webhook.url", err)
	}
	return conn.Close()
}

// CheckColumns implements sink.ColumnChecker.
func (w *Webhook) CheckColumns(_ context.Context, names []string) error {
	for _, name := range w.To.GetKey() {
		if !slices.Contains(names, name) {
			return processor.Fatal(lacksKey, name)
		}
	}
	return nil
}

// EpochRecords implements sink.Receiver. Each row is a request.
func (w *Webhook) EpochRecords() int64 { return 1 }

// rowPauses are the waits before a row's request is repeated. A new attempt would start at the first row.
var rowPauses = []time.Duration{100 * time.Millisecond, time.Second, 4 * time.Second}

// sendRow sends the one row in an epoch of a job that ends, as an alert that fires. The mark identifies the row
// and its position.
func (w *Webhook) sendRow(ctx context.Context, r *sink.Results, mark []byte) error {
	rows, err := w.rows(r)
	for key, row := range rows {
		body := request{Status: firing, Alert: w.Name, Key: json.RawMessage(key), Since: time.Now().UTC(), Row: row}
		err = w.post(ctx, body, string(mark))
		for _, pause := range rowPauses {
			if _, final := errors.AsType[*processor.Failure](err); err == nil || final {
				break
			}
			select {
			case <-time.After(pause):
				err = w.post(ctx, body, string(mark))
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
	}
	if err != nil {
		return fmt.Errorf("%w (a continued job repeats the earlier requests, each with its Idempotency-Key)", err)
	}
	return nil
}
