package agent

import (
	"context"
	"net"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/worker/session"
)

func TestSessionConn_TimesOutOnlyIfAcceptedAndUnanswered(t *testing.T) {
	for name, c := range map[string]struct {
		dial func(context.Context, string) (net.Conn, error)
		want session.BreakReason
	}{
		"the coordinator is overloaded": {want: session.BreakTimedOut, dial: func(context.Context, string) (net.Conn, error) {
			client, _ := net.Pipe()
			return client, nil
		}},
		"the coordinator restarts": {want: session.BreakTransient, dial: func(context.Context, string) (net.Conn, error) {
			return nil, syscall.ECONNREFUSED
		}},
		"a proxy closes the connection": {want: session.BreakTransient, dial: func(context.Context, string) (net.Conn, error) {
			client, server := net.Pipe()
			return client, server.Close()
		}},
		"the host is down": {want: session.BreakTransient, dial: func(ctx context.Context, _ string) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var tracker ConnActivityTracker
				a := &Agent{config: Config{Dial: func(string) (Conn, error) {
					return tracker.NewClient("passthrough:///head", insecure.NewCredentials(),
						grpc.WithContextDialer(c.dial), grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: 3 * time.Second}))
				}}}

				err := a.runSessionConn(t.Context(), &sessionConn{}, "")
				if got := classifyConnectionError(err); got != c.want {
					t.Errorf("the error %q has the reason %d, want %d", err, got, c.want)
				}
			})
		})
	}
}
