package api

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// These tests run under a fake clock, so a deadline fails a call only if the client waits for a silent address.

// route opens a connection, as the network would for one address.
type route func(context.Context) (net.Conn, error)

func dropPackets(ctx context.Context) (net.Conn, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// freeze accepts a connection, but never reads from it, like the host of a stopped process.
func freeze(context.Context) (net.Conn, error) {
	conn, _ := net.Pipe()
	return conn, nil
}

func refuse(context.Context) (net.Conn, error) { return nil, errors.New("refused") }

// inTurn uses one route after another, and then keeps using the last.
func inTurn(routes ...route) route {
	var dials atomic.Int32
	return func(ctx context.Context) (net.Conn, error) {
		return routes[min(int(dials.Add(1)), len(routes))-1](ctx)
	}
}

// startFakeCluster returns a cluster that b leads, and routes to its standby a and to its leader.
func startFakeCluster(t *testing.T) (s *fakeCluster, standby, leader route) {
	s = &fakeCluster{leader: "b"}
	s.client(t, twoAddresses)
	return s, s.listeners["a"].DialContext, s.listeners["b"].DialContext
}

// dialRoutes returns a client for some addresses, separated by spaces. An address without a route is silent.
func dialRoutes(t *testing.T, addresses string, routes map[string]route) *Client {
	list := "passthrough:///" + strings.ReplaceAll(addresses, " ", ",passthrough:///")
	return dialThrough(t, list, func(ctx context.Context, address string) (net.Conn, error) {
		if routes[address] == nil {
			return dropPackets(ctx)
		}
		return routes[address](ctx)
	})
}

func submitWithin(t *testing.T, client *Client, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	_, err := client.Submit(ctx, &pb.JobSpec{}, "k")
	return err
}

func TestConnectRace_SilentAddressDoesNotDelayCall(t *testing.T) {
	for _, addresses := range []string{"silent b", "frozen b", "silent frozen b", "silent a", "refusing silent b", "silent silent b"} {
		synctest.Test(t, func(t *testing.T) {
			s, standby, leader := startFakeCluster(t)
			routes := map[string]route{"a": standby, "b": leader, "frozen": freeze, "refusing": refuse}
			if err := submitWithin(t, dialRoutes(t, addresses, routes), time.Second); err != nil || len(s.keys) != 1 {
				t.Errorf("%s: got %v after %d submissions, want one", addresses, err, len(s.keys))
			}

			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := dialRoutes(t, addresses, routes).Result(ctx, "j"); err != nil {
				t.Errorf("%s: a stream: %v", addresses, err)
			}
		})
	}
}

// The standby advertises the address b, which is silent for this client.
func TestConnectRace_GivenAddressOutranksUnreachableAdvertisedOne(t *testing.T) {
	// After a login, the list also contains the advertised addresses.
	for _, addresses := range []string{"balancer", "balancer a b", "public-a public-b"} {
		synctest.Test(t, func(t *testing.T) {
			_, standby, leader := startFakeCluster(t)
			routes := map[string]route{"balancer": inTurn(standby, standby, standby, leader), "public-a": standby, "public-b": leader}
			if err := submitWithin(t, dialRoutes(t, addresses, routes), time.Second); err != nil {
				t.Errorf("%s: %v", addresses, err)
			}
		})
	}
}

func TestConnectRace_ErrorNamesUnreachableLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, standby, _ := startFakeCluster(t)
		err := submitWithin(t, dialRoutes(t, "a", map[string]route{"a": standby}), time.Hour)
		if CodeOf(err) != NotLeader || !strings.Contains(err.Error(), "cannot reach the leader at passthrough:///b") {
			t.Errorf("got %v, want NOT_LEADER and the leader's address", err)
		}
	})
}

func TestConnectRace_NearbyStandbyDoesNotHideDistantLeader(t *testing.T) {
	for _, addresses := range []string{"a", "a b", "b a"} {
		synctest.Test(t, func(t *testing.T) {
			_, standby, leader := startFakeCluster(t)
			distant := func(ctx context.Context) (net.Conn, error) {
				time.Sleep(2 * time.Second)
				return leader(ctx)
			}
			if err := submitWithin(t, dialRoutes(t, addresses, map[string]route{"a": standby, "b": distant}), 3*time.Second); err != nil {
				t.Errorf("%s: %v", addresses, err)
			}
		})
	}
}

// startProxyWithoutUpstream returns a route to a proxy that accepts connections, but fails every call.
func startProxyWithoutUpstream(t *testing.T) route {
	listener := bufconn.Listen(1 << 16)
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error {
		return status.Error(codes.Unavailable, "no healthy upstream")
	}))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return listener.DialContext
}

func TestConnectRace_NearbyProxyDoesNotHideDistantLeader(t *testing.T) {
	for _, addresses := range []string{"proxy b", "b proxy", "proxy refusing b"} {
		synctest.Test(t, func(t *testing.T) {
			_, _, leader := startFakeCluster(t)
			distant := func(ctx context.Context) (net.Conn, error) {
				time.Sleep(2 * time.Second)
				return leader(ctx)
			}
			routes := map[string]route{"proxy": startProxyWithoutUpstream(t), "refusing": refuse, "b": distant}
			if err := submitWithin(t, dialRoutes(t, addresses, routes), time.Minute); err != nil {
				t.Errorf("%s: %v", addresses, err)
			}
			if _, err := dialRoutes(t, addresses, routes).Result(t.Context(), "j"); err != nil {
				t.Errorf("%s: a stream: %v", addresses, err)
			}
			time.Sleep(2 * time.Second) // let any remaining dial end
		})
	}
}

func TestConnectRace_CallFailsOnceEveryAddressHasFailedIt(t *testing.T) {
	for addresses, limit := range map[string]time.Duration{
		"proxy": time.Second, "proxy refusing": time.Second, "refusing proxy": time.Second, "proxy silent": connectTimeout + time.Second,
	} {
		synctest.Test(t, func(t *testing.T) {
			client := dialRoutes(t, addresses, map[string]route{"proxy": startProxyWithoutUpstream(t), "refusing": refuse})
			startedAt := time.Now()
			if err := submitWithin(t, client, time.Minute); CodeOf(err) != Unavailable || time.Since(startedAt) > limit {
				t.Errorf("%s: got %v after %s, want UNAVAILABLE within %s", addresses, err, time.Since(startedAt), limit)
			}
		})
	}
}

func TestConnectRace_LaterCallTriesEveryAddressAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, leader := startFakeCluster(t)
		routes := map[string]route{"b": inTurn(refuse, leader), "proxy": inTurn(refuse, startProxyWithoutUpstream(t))}
		client := dialRoutes(t, "b proxy", routes)
		if err := submitWithin(t, client, time.Second); CodeOf(err) != Unavailable {
			t.Fatalf("got %v, want UNAVAILABLE", err)
		}
		time.Sleep(time.Second)
		must.OK(t, submitWithin(t, client, time.Second))
	})
}

func TestConnectRace_RedialsRefusingAddressWhileAnotherIsSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, leader := startFakeCluster(t)
		client := dialRoutes(t, "silent b", map[string]route{"b": inTurn(refuse, leader)})
		if err := submitWithin(t, client, 2*time.Second); err != nil {
			t.Error(err)
		}
	})
}

func TestConnectRace_ReplacesConnectionThatBrokeBetweenCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, standby, leader := startFakeCluster(t)
		conn := must.Get(leader(t.Context()))
		once := func(context.Context) (net.Conn, error) { return conn, nil }
		client := dialRoutes(t, "b a", map[string]route{"a": standby, "b": inTurn(once, dropPackets)})
		must.OK(t, submitWithin(t, client, time.Second))

		s.leader = "a"
		conn.Close()
		synctest.Wait()
		if err := submitWithin(t, client, time.Second); err != nil {
			t.Error(err)
		}
	})
}

func TestConnectRace_CallsShareOneRaceAndLosersAreClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, leader := startFakeCluster(t)
		var dials, pendingDials atomic.Int32
		counting := func(r route) route {
			return func(ctx context.Context) (net.Conn, error) {
				dials.Add(1)
				pendingDials.Add(1)
				defer pendingDials.Add(-1)
				return r(ctx)
			}
		}
		client := dialRoutes(t, "silent b unneeded", map[string]route{"silent": counting(dropPackets), "b": counting(leader), "unneeded": counting(refuse)})

		var calls sync.WaitGroup
		for range 50 {
			calls.Go(func() {
				if _, err := client.Result(t.Context(), "j"); err != nil {
					t.Error(err)
				}
			})
		}
		calls.Wait()
		synctest.Wait()
		if dials.Load() != 2 || pendingDials.Load() != 0 {
			t.Errorf("got %d dials, of which %d are pending; want 2 and 0", dials.Load(), pendingDials.Load())
		}
	})
}

func TestConnectRace_ReportsFirstAddressIfNoneAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := dialRoutes(t, "given a b", map[string]route{"given": refuse})
		if err := submitWithin(t, client, connectTimeout+time.Second); CodeOf(err) != Unavailable || !strings.Contains(err.Error(), "refused") {
			t.Errorf("got %v, want the first address's error after one timeout", err)
		}
	})
}

// distrustingCredentials fails every handshake.
type distrustingCredentials struct {
	credentials.TransportCredentials
}

func (distrustingCredentials) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("unknown authority")
}

func TestConnectRace_ReportsFailedHandshakeIfNoneAnswers(t *testing.T) {
	for _, first := range []route{refuse, dropPackets} {
		synctest.Test(t, func(t *testing.T) {
			routes := map[string]route{"a": first, "b": freeze}
			client := must.Get(Dial("passthrough:///a,passthrough:///b", WithGRPC(
				grpc.WithTransportCredentials(distrustingCredentials{credentials.NewTLS(nil)}),
				grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) { return routes[address](ctx) }))))
			defer client.Close()
			if err := submitWithin(t, client, time.Minute); err == nil || !strings.Contains(err.Error(), "unknown authority") {
				t.Errorf("got %v, want the handshake's error", err)
			}
		})
	}
}

func TestConnectRace_EndsWithDeadlineOrClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := dialRoutes(t, "a b", nil)
		if err := submitWithin(t, client, time.Second); CodeOf(err) != Timeout || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want TIMEOUT", err)
		}
		time.AfterFunc(time.Second, func() { client.Close() })
		if err := submitWithin(t, client, 2*time.Second); CodeOf(err) != Cancelled {
			t.Errorf("got %v, want CANCELLED", err)
		}
	})
}

func TestConnectRace_IgnoresMalformedRedirect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, standby, _ := startFakeCluster(t)
		s.leader, s.nextLeader, s.takeoverAt = "%", "a", time.Now().Add(time.Second)
		if err := submitWithin(t, dialRoutes(t, "a", map[string]route{"a": standby}), time.Minute); err != nil {
			t.Error(err)
		}
	})
}
