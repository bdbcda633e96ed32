package identity

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/base/mtls"
)

// The reloader starts to warn shortly before the certificate expires, and not earlier. It stops when the certificate
// is replaced.
func TestCertReloader_WarnsOfExpiryUntilReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := newCA(t)
		f := issueWithValidity(t, dir, "short", -time.Hour, 26*time.Hour, Worker)
		r, err := OpenCertReloader(f)
		if err != nil {
			t.Fatal(err)
		}
		var log strings.Builder
		r.StartLogging(slog.New(slog.NewTextHandler(&log, nil)))
		wantWarnings := func(after time.Duration, soon, expired int) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			r.mu.Lock()
			defer r.mu.Unlock()
			text := log.String()
			if a, b := strings.Count(text, "expires soon"), strings.Count(text, "has expired"); a != soon || b != expired {
				t.Errorf("got %d warnings before the expiry, want %d; got %d after it, want %d:\n%s", a, soon, b, expired, text)
			}
		}
		wantWarnings(time.Minute, 0, 0)
		wantWarnings(3*time.Hour, 2, 0)
		wantWarnings(23*time.Hour, 24, 1)
		wantWarnings(time.Hour, 24, 2)
		fresh := mustIssue(t, dir, "fresh", Worker)
		replaceFile(t, fresh.Cert, f.Cert)
		replaceFile(t, fresh.Key, f.Key)
		wantWarnings(10*time.Hour, 24, 2)
		if r.CommonName() != "fresh" {
			t.Errorf("got the certificate of %s, want fresh", r.CommonName())
		}
	})
}

func TestHandshake_RejectionLogIsRateLimited(t *testing.T) {
	var r connlimit.LogLimiter
	start := time.Now()
	from := func(ip string, port int) net.Addr { return &net.TCPAddr{IP: net.ParseIP(ip), Port: port} }
	count := func(ip string, at time.Duration, err error, want string) {
		t.Helper()
		unlogged, log := r.Allow(rejectedHandshakeLogKey(from(ip, 1_000+int(at/time.Second)), err), start.Add(at))
		if got := fmt.Sprint(unlogged, log); got != want {
			t.Errorf("%s after %v, %v: got %s, want %s", ip, at, err, got, want)
		}
	}
	expired := func(at int) error {
		return fmt.Errorf("at %d: %w", at, &mtls.ValidityError{Problem: "the certificate expired at noon"})
	}
	count("10.0.0.1", 0, expired(0), "0 true")
	count("10.0.0.1", time.Second, expired(1), "0 false")
	count("10.0.0.1", time.Second, errors.New("another reason"), "0 true")
	count("10.0.0.2", time.Second, expired(1), "0 true")
	count("10.0.0.1", 2*time.Second, expired(2), "0 false")
	count("10.0.0.1", time.Minute, expired(60), "2 true")
	count("10.0.0.1", 61*time.Second, expired(61), "0 false")
	for i, port := range []int{1, 2} {
		reset := &net.OpError{Op: "read", Net: "tcp", Addr: from("10.0.0.1", port), Err: errors.New("connection reset")}
		count("10.0.0.1", 0, reset, fmt.Sprint(0, i == 0))
	}
}
