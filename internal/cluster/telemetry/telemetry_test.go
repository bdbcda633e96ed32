package telemetry

import (
	"strings"
	"testing"
)

func TestListenAddresses_RejectsUnauthenticatedPublicAddress(t *testing.T) {
	for _, c := range []struct {
		at            ListenAddresses
		tls, insecure bool
		wantErr       string
	}{
		{at: ListenAddresses{}},
		{at: ListenAddresses{Metrics: "127.0.0.1:1", Profiles: "[::1]:1"}},
		{at: ListenAddresses{Metrics: ":1"}, wantErr: "--metrics :1 lets anyone"},
		{at: ListenAddresses{Metrics: "0.0.0.0:1"}, tls: true},
		{at: ListenAddresses{Profiles: "0.0.0.0:1"}, tls: true, wantErr: "--pprof 0.0.0.0:1 lets anyone"},
		{at: ListenAddresses{Metrics: ":1", Profiles: ":1"}, insecure: true},
		{at: ListenAddresses{Metrics: "here"}, insecure: true, wantErr: `--metrics is "here"`},
	} {
		err := c.at.Check(c.tls, c.insecure)
		if (err == nil) != (c.wantErr == "") || err != nil && !strings.Contains(err.Error(), c.wantErr) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
