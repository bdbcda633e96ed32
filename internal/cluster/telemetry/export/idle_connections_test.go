package export

import (
	"net"
	"net/http"
	"testing"
	"time"
)

func TestServer_IdleConnectionsDoNotBlockRequests(t *testing.T) {
	s := startServer(t, nil)
	for address, path := range map[string]string{s.MetricsAddr(): "/metrics", s.ProfilesAddr(): "/debug/pprof/"} {
		// Open many idle connections. If a reader had to queue behind them, it would wait 50 s for them to time
		// out.
		for range 10 * maxConcurrentRequests {
			idle, err := net.Dial("tcp", address)
			if err != nil {
				t.Fatal(err)
			}
			defer idle.Close()
		}
		answer, err := (&http.Client{Timeout: 30 * time.Second}).Get("http://" + address + path)
		if err != nil {
			t.Fatal(err)
		}
		answer.Body.Close()
	}
}
