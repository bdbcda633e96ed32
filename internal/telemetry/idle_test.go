package telemetry

import (
	"net"
	"net/http"
	"testing"
	"time"
)

func TestIdleConnectionsLockNoReaderOut(t *testing.T) {
	s := serve(t, nil)
	for address, path := range map[string]string{s.MetricsAddr(): "/metrics", s.ProfilesAddr(): "/debug/pprof/"} {
		for range 10 * maxReaders { // if they were queued, they would take 50 s to time out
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
