package webhook

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file sends results that belong to no window: those of a finite job, or of a stream without windows. Each row is
// one request, which is delivered at least once. A repeated request has the same Idempotency-Key header, so that the
// receiver can drop it.

// Check fails if the address is not allowed. For a finite job, the server must also accept a connection.
func (w *Webhook) Check(ctx context.Context) error {
	to, address, err := w.allowedAddress()
	if err != nil || !w.IsFiniteJob {
		return err
	}

	if proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: to}); proxy != nil {
		return nil // skip the connection test: behind a proxy, only a real request reaches the server
	}
	conn, err := (&net.Dialer{Timeout: requestTimeout}).DialContext(ctx, "tcp", address)
	if err != nil {
		return processor.Ineligible("connect to the webhook: %v: check sink.webhook.url", err)
	}
	return conn.Close()
}

// CheckColumns implements sink.ColumnChecker.
func (w *Webhook) CheckColumns(_ context.Context, names []string) error {
	for _, name := range w.Spec.GetKey() {
		if !slices.Contains(names, name) {
			return processor.Fatal(missingKeyColumnFormat, name)
		}
	}
	return nil
}

// MaxEpochRecords implements sink.UnstagedTarget. It returns 1, because each row is sent in a separate request.
func (w *Webhook) MaxEpochRecords() int64 { return 1 }

// sendRows sends each row as a firing alert, in order.
func (w *Webhook) sendRows(ctx context.Context, rows []keyedRow, offsets []byte) error {
	for _, r := range rows {
		body := alertPayload{Status: statusFiring, JobName: w.JobName, Key: r.keyJSON, StartedAt: time.Now().UTC(), Row: r.rowJSON}
		if err := w.postWithRetries(ctx, body, w.nextRowRequestID(r, offsets)); err != nil {
			return fmt.Errorf("%w (a continued job repeats the earlier requests, each with its Idempotency-Key)", err)
		}
	}
	return nil
}

// maxRowCounters is the maximum number of entries in checkpointState.SentCountsByRowHash.
const maxRowCounters = 4096

// nextRowRequestID returns an ID for a row's request. The receiver can use the ID to detect duplicates.
//
// For a finite job the ID comes from the committed offsets, which have the row's position in the result. A stream has
// no stable positions: a replay may cut epochs differently, and may interleave files or partitions differently. So for
// a stream the ID comes from the row's text, and from a counter that tells equal rows apart.
//
// Different rows may share a counter, and get new IDs if a replay reorders them. That is safe: the receiver may
// then mistake a duplicate for a new row, but never a new row for a duplicate.
func (w *Webhook) nextRowRequestID(r keyedRow, offsets []byte) string {
	if w.IsFiniteJob {
		return string(offsets)
	}
	counter := crc32.ChecksumIEEE(r.rowIdentity) % maxRowCounters
	w.SentCountsByRowHash[counter]++
	return fmt.Sprintf("%s %d", r.rowIdentity, w.SentCountsByRowHash[counter])
}

// rowRetryDelays are the pauses before each retry of a row's request. Retrying the request is better than failing the
// attempt, because a new attempt would also resend earlier rows.
var rowRetryDelays = []time.Duration{100 * time.Millisecond, time.Second, 4 * time.Second}

// postWithRetries calls post, and retries it a few times.
func (w *Webhook) postWithRetries(ctx context.Context, body alertPayload, identity string) error {
	err := w.post(ctx, body, identity)
	for _, pause := range rowRetryDelays {
		if _, final := errors.AsType[*processor.Failure](err); err == nil || final {
			break
		}
		if err := sleep.For(ctx, pause); err != nil {
			return err
		}
		err = w.post(ctx, body, identity)
	}
	return err
}
