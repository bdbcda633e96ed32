package web

import (
	"context"
	"log/slog"
	"net"
	"net/http"

	"github.com/millrace/millrace/internal/base/connlimit"
)

// maxSharedConnections bounds the memory of a shared page. It applies separately to the connections that have
// presented the secret and to those that have not, so that strangers cannot use up the viewers' share.
const maxSharedConnections = 500

// admitConnContextKey is the context key of the function that admits a request's connection.
type admitConnContextKey struct{}

// LimitConnections prepares a server whose handler is a SharedSite, and returns the listener that it must serve. A
// connection that has not presented the secret is closed after a few seconds, or sooner to make room for a new one.
func LimitConnections(server *http.Server, at net.Listener, log *slog.Logger) net.Listener {
	limited := connlimit.Listen(at, maxSharedConnections, maxSharedConnections, log)
	server.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		admit := func() { limited.Admit(c.RemoteAddr(), connlimit.HostWithoutPort(c.RemoteAddr()), maxSharedConnections) }
		return context.WithValue(ctx, admitConnContextKey{}, admit)
	}
	server.ConnState = func(c net.Conn, state http.ConnState) {
		if state == http.StateClosed {
			limited.RecordClosed(c.RemoteAddr())
		}
	}
	return limited
}

// admitConnection counts the connection of a request that has the secret as a viewer's. It is idempotent.
func admitConnection(r *http.Request) {
	if admit, isLimited := r.Context().Value(admitConnContextKey{}).(func()); isLimited {
		admit()
	}
}
