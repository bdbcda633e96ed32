package remote_test

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/tests/must"
)

var errReset = rpc.Errorf(api.Unavailable, "connection reset")

// numberedConn is a connection that only tells which dial has made it.
type numberedConn struct {
	grpc.ClientConnInterface
	number int
}

func (numberedConn) Close() error { return nil }

func newConnWithSession() *remote.LeaderConn {
	dials := 0
	link := &remote.LeaderConn{Dial: func(string) (remote.Conn, error) {
		dials++
		return numberedConn{number: dials}, nil
	}}
	link.StartSession(remote.Leader{Term: 1})
	return link
}

func TestLeaderConn_GivesUpAfterRepeatedFailures(t *testing.T) {
	// outage ends the session after some time, and begins one in the given term when the outage has lasted.
	type outage struct {
		after, lasts time.Duration
		term         uint64
	}
	const second, hour = time.Second, time.Hour
	for name, c := range map[string]struct {
		failsFor, eachTry time.Duration
		outages           []outage
		givenUp           bool
	}{
		"many failures within a minute": {failsFor: 59 * second},
		"failures for over a minute":    {failsFor: 62 * second, givenUp: true},
		"two failures in two hours":     {failsFor: 2 * hour, eachTry: hour},
		"three failures in three hours": {failsFor: 3 * hour, eachTry: hour, givenUp: true},
		"an hour without a session":     {failsFor: hour + 10*second, outages: []outage{{5 * second, hour, 1}}},
		"a new leader":                  {failsFor: 100 * second, outages: []outage{{50 * second, 0, 2}}},
		"the same leader again":         {failsFor: 100 * second, outages: []outage{{50 * second, second, 1}}, givenUp: true},
		"nine short outages":            {failsFor: 9 * hour, eachTry: hour, outages: slices.Repeat([]outage{{hour - 2*second, second, 1}}, 9)},
		"ten short outages":             {failsFor: 10 * hour, eachTry: hour, outages: slices.Repeat([]outage{{hour - 2*second, second, 1}}, 10), givenUp: true},
		"the third is a leader's death": {failsFor: 3 * hour, eachTry: hour, outages: []outage{{3*hour + 5*second, hour, 2}}},
	} {
		synctest.Test(t, func(t *testing.T) {
			link, began, result := newConnWithSession(), time.Now(), make(chan error)
			go func() {
				result <- link.CallWithRetry(t.Context(), func(grpc.ClientConnInterface) error {
					if time.Since(began) >= c.failsFor {
						return nil
					}
					time.Sleep(c.eachTry)
					return errReset
				})
			}()
			for _, o := range c.outages {
				time.Sleep(o.after)
				link.EndSession()
				time.Sleep(o.lasts)
				link.StartSession(remote.Leader{Term: o.term})
			}
			if err := <-result; errors.Is(err, remote.ErrTransferAbandoned) != c.givenUp || !c.givenUp && err != nil {
				t.Errorf("%s: got %v", name, err)
			}
		})
	}
}

func TestLeaderConn_RedialsOnlyWhenLeaderChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		link := newConnWithSession()
		want := func(after string, firstAnswer error, dials int) {
			var got int
			must.OK(t, link.CallWithRetry(t.Context(), func(conn grpc.ClientConnInterface) (err error) {
				got = conn.(numberedConn).number
				err, firstAnswer = firstAnswer, nil
				return err
			}))
			if got != dials {
				t.Errorf("after %s, the call used connection %d, want %d", after, got, dials)
			}
		}
		want("NOT_LEADER", rpc.Errorf(api.NotLeader, "a standby"), 2)
		link.StartSession(remote.Leader{Term: 1})
		want("a new session with the same leader", nil, 2)
		link.StartSession(remote.Leader{Term: 2})
		want("a failover", nil, 3)
	})
}

// flakyStore is a store whose transfers break after a minute, when they have moved one kilobyte.
type flakyStore struct{ store.Store }

const flakyBytes = 1000

func (s flakyStore) Create(_ context.Context, _ string, content io.Reader) error {
	_, _ = io.CopyN(io.Discard, content, flakyBytes)
	time.Sleep(time.Minute)
	return errReset
}

func (s flakyStore) Read(ctx context.Context, name string, offset, _ int64) (io.ReadCloser, error) {
	time.Sleep(time.Minute)
	return io.NopCloser(io.MultiReader(must.Get(s.Store.Read(ctx, name, offset, flakyBytes)), iotest.ErrReader(errReset))), nil
}

func TestClient_OnlyResumableProgressResetsFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, want := store.NewMemory(), text(10*flakyBytes)
		must.OK(t, m.Create(t.Context(), "jobs/1/in", strings.NewReader(want)))
		c := client(t, flakyStore{m})
		if read(t, c, "jobs/1/in", 0, int64(len(want))) != want {
			t.Error("the download differs from the object")
		}
		if err := c.Create(t.Context(), "jobs/1/out", strings.NewReader(want)); !errors.Is(err, remote.ErrTransferAbandoned) {
			t.Errorf("the upload ended with %v, want ErrTransferAbandoned", err)
		}
	})
}

// slowStore takes an hour to accept an object.
type slowStore struct{ store.Store }

func (s slowStore) Create(ctx context.Context, name string, content io.Reader) error {
	time.Sleep(time.Hour)
	return s.Store.Create(ctx, name, content)
}

func TestClient_SlowUploadHasNoDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, want := store.NewMemory(), text(3<<20)
		pausing := &triggerReader{strings.NewReader(want), 2 << 20, func() { time.Sleep(time.Hour) }}
		must.OK(t, client(t, slowStore{m}).Create(t.Context(), "jobs/1/o", pausing))
		if read(t, m, "jobs/1/o", 0, -1) != want {
			t.Error("the object differs from the sent content")
		}
	})
}
