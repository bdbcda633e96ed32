package coordinator

import (
	"context"
	"errors"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/must"
)

// refusingCredentials are server credentials that authenticate nobody.
type refusingCredentials struct {
	credentials.TransportCredentials
}

func (refusingCredentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("refused")
}

// gRPC uses the last credentials among its options, so any in ServerOptions could silently turn authentication off.
func TestServerOptions_KeepTheServersOwnCredentials(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		own := grpc.Creds(refusingCredentials{insecure.NewCredentials()})
		server := grpc.NewServer(append([]grpc.ServerOption{own}, w.c.ServerOptions()...)...)
		defer server.Stop()
		w.c.Register(server)
		listener := bufconn.Listen(1 << 20)
		go func() { _ = server.Serve(listener) }()

		dial := func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }
		conn := must.Get(grpc.NewClient("passthrough:///own", grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(dial)))
		defer conn.Close()
		_, err := api.NewClient(conn).Submit(w.ctx, newSpec(), "")
		w.wantError("a client that the credentials refuse", err, api.Unavailable)
	})
}
