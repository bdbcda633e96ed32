package telemetry

import (
	"strings"
	"testing"
)

func TestCheckRejectsExposedAddresses(t *testing.T) {
	for _, c := range []struct {
		at            Addresses
		tls, insecure bool
		fault         string
	}{
		{at: Addresses{}},
		{at: Addresses{Metrics: "127.0.0.1:1", Profiles: "[::1]:1"}},
		{at: Addresses{Metrics: ":1"}, fault: "--metrics :1 lets anyone"},
		{at: Addresses{Metrics: "0.0.0.0:1"}, tls: true},
		{at: Addresses{Profiles: "0.0.0.0:1"}, tls: true, fault: "--pprof 0.0.0.0:1 lets anyone"},
		{at: Addresses{Metrics: ":1", Profiles: ":1"}, insecure: true},
		{at: Addresses{Metrics: "here"}, insecure: true, fault: `--metrics is "here"`},
	} {
		err := c.at.Check(c.tls, c.insecure)
		if (err == nil) != (c.fault == "") || err != nil && !strings.Contains(err.Error(), c.fault) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
