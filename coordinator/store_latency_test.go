package coordinator

import (
	"bytes"
	"context"
	"crypto/rand"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/tests/must"
)

// delayedConn delivers its writes in order after a delay, without limiting their rate.
type delayedConn struct {
	net.Conn
	delay     time.Duration
	delivered chan struct{} // closed when the latest write has been delivered; nil before the first
}

func (c *delayedConn) Write(data []byte) (int, error) {
	data = bytes.Clone(data)
	previous, delivered := c.delivered, make(chan struct{})
	c.delivered = delivered
	time.AfterFunc(c.delay, func() {
		defer close(delivered)
		if previous != nil {
			<-previous
		}
		_, _ = c.Conn.Write(data) // the reader notices a closed connection
	})
	return len(data), nil
}

func TestCreateObject_NeedsFewRoundTrips(t *testing.T) {
	const roundTrip = 500 * time.Millisecond
	synctest.Test(t, func(t *testing.T) {
		links := &fakeNetwork{}
		w := newTestCoordinator(t, links, Config{})
		defer w.close()
		delayed := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := links.dial(ctx, address)
			return &delayedConn{Conn: conn, delay: roundTrip}, err
		})
		conn := must.Get(grpc.NewClient("passthrough:///"+firstAddress, append(links.options(), delayed)...))
		defer conn.Close()
		w.submitReadOnce("first")
		content := make([]byte, 8_000_000)
		rand.Read(content)

		started := time.Now()
		must.OK(t, remote.NewClient(t.TempDir(), remote.WrapClientConn(conn, firstAddress)).Create(w.ctx, "jobs/1/o", bytes.NewReader(content)))
		trips := time.Since(started) / roundTrip
		t.Logf("the upload took %d round trips", trips)
		if trips > 8 {
			t.Error("want at most 8 round trips")
		}
		if !bytes.Equal(must.Get(store.ReadAll(w.ctx, w.store, "jobs/1/o", 0, -1)), content) {
			t.Error("the object differs from its content")
		}
	})
}
