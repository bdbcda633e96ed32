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

	"github.com/millrace/millrace/internal/engine/processor"
)

// Check fails if the address is not allowed. For a finite job, the server must also accept a connection.
func (w *Webhook) Check(ctx context.Context) error {
	to, address, err := w.address()
	if err != nil || !w.Ends {
		return err
	}
	if proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: to}); proxy != nil {
		return nil // behind a proxy, only a real request could test the server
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

// sendRows sends each row as a firing alert, in order.
func (w *Webhook) sendRows(ctx context.Context, rows []row, mark []byte) error {
	for _, r := range rows {
		body := request{Status: firing, Alert: w.Name, Key: r.key, Since: time.Now().UTC(), Row: r.text}
		if err := w.postPatiently(ctx, body, w.identify(r, mark)); err != nil {
			return fmt.Errorf("%w (a continued job repeats the earlier requests, each with its Idempotency-Key)", err)
		}
	}
	return nil
}

// counters limits the size of memory.Sent.
const counters = 4096

// identify returns the identity of a row's request, by which the receiver can detect duplicates.
//
// A finite job uses the mark, which has the row's position. A stream has no stable positions: a replay may use
// other epochs, and interleave files or partitions differently. So a stream uses the row's text and a counter that
// tells equal rows apart. If rows that share a counter swap places, they get new identities. That is safe: the
// receiver may then take a duplicate for a new row, but never the reverse.
func (w *Webhook) identify(r row, mark []byte) string {
	if w.Ends {
		return string(mark)
	}
	counter := crc32.ChecksumIEEE(r.text) % counters
	w.Sent[counter]++
	return fmt.Sprintf("%s %d", r.text, w.Sent[counter])
}

// rowPauses are the pauses before the retries of a row's request. Retrying here is better than a new attempt,
// which would also resend earlier rows.
var rowPauses = []time.Duration{100 * time.Millisecond, time.Second, 4 * time.Second}

// postPatiently calls post, and retries it a few times.
func (w *Webhook) postPatiently(ctx context.Context, body request, identity string) error {
	err := w.post(ctx, body, identity)
	for _, pause := range rowPauses {
		if _, final := errors.AsType[*processor.Failure](err); err == nil || final {
			break
		}
		select {
		case <-time.After(pause):
			err = w.post(ctx, body, identity)
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return err
}
