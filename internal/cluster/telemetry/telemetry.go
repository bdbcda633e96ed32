// Package telemetry provides a process's tracing spans and its non-blocking log queue, and decides which addresses may
// serve metrics and profiles. Package export serves those addresses and sends the spans.
package telemetry

import (
	"errors"
	"fmt"
	"net"

	"github.com/millrace/millrace/internal/cluster/identity"
)

// ListenAddresses are the HOST:PORT addresses to listen on. Port 0 picks a free port. An empty
// address disables the endpoint.
type ListenAddresses struct {
	// Metrics is the address that serves /metrics. If the process has a certificate, the endpoint uses HTTPS and
	// requires a client certificate from the cluster's CA. Otherwise it uses HTTP.
	Metrics string
	// Profiles serves /debug/pprof/ over HTTP.
	Profiles string
}

// Check validates the addresses. Unless insecure is set, it rejects an address that other
// machines could read without authentication.
func (a ListenAddresses) Check(hasTLS, insecure bool) error {
	endpoints := []struct {
		flag, address   string
		exposes, remedy string // for the error message
		isAuthenticated bool
	}{
		{
			flag: "--metrics", address: a.Metrics, isAuthenticated: hasTLS,
			exposes: "the cluster's metrics",
			remedy:  "give --tls-cert, --tls-key and --tls-ca, or listen on 127.0.0.1",
		},
		{
			flag: "--pprof", address: a.Profiles,
			exposes: "the process's profiles and slow it down",
			remedy:  "listen on 127.0.0.1",
		},
	}

	var errs []error
	for _, endpoint := range endpoints {
		if endpoint.address == "" {
			continue
		}
		if _, _, err := net.SplitHostPort(endpoint.address); err != nil {
			errs = append(errs, fmt.Errorf("%s is %q; it must be HOST:PORT, an IPv6 address in brackets", endpoint.flag, endpoint.address))
			continue
		}
		isExposed := !endpoint.isAuthenticated && !identity.IsLoopbackAddress(endpoint.address)
		if isExposed && !insecure {
			errs = append(errs, fmt.Errorf("%s %s lets anyone who can reach it read %s: %s, or accept the risk with --insecure",
				endpoint.flag, endpoint.address, endpoint.exposes, endpoint.remedy))
		}
	}
	return errors.Join(errs...)
}
