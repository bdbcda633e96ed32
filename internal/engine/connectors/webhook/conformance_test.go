package webhook

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/connectortest"
)

func TestConformance_Sink(t *testing.T) {
	connectortest.TestSink(t, func(t testing.TB) connectortest.Sink {
		var mu sync.Mutex
		var rows []connectortest.Row
		server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			mu.Lock()
			defer mu.Unlock()
			var body struct{ Row connectortest.Row }
			if json.NewDecoder(r.Body).Decode(&body) == nil { // an interrupted request may be incomplete
				rows = append(rows, body.Row)
			}
		}))
		t.Cleanup(server.Close)
		committed := func() ([]connectortest.Row, error) {
			mu.Lock()
			defer mu.Unlock()
			return slices.Clone(rows), nil
		}
		return connectortest.Sink{Spec: &pb.Sink{Webhook: &pb.Webhook{Url: server.URL}}, ReadCommitted: committed, CannotStoreOffsets: true}
	})
}
