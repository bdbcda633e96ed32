package identity

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
)

// CheckExposure checks that a Coordinator or Worker can safely listen on the given "host:port" addresses. That
// requires loopback addresses, or both TLS and a gossip key. If insecure is true, the risk is accepted. The error
// describes the risk and the flags that remove it.
func CheckExposure(role Role, hasTLS, hasKey, insecure bool, addresses ...string) error {
	for _, listen := range addresses {
		if _, _, err := net.SplitHostPort(listen); err != nil {
			return fmt.Errorf("%q is not HOST:PORT (an IPv6 address goes in brackets)", listen)
		}
	}
	risks := Exposure(role, hasTLS, hasKey, addresses...)
	if insecure || risks == "" {
		return nil
	}
	var fix []string
	if !hasTLS {
		fix = append(fix, "--tls-cert, --tls-key and --tls-ca (millrace admin certs makes them)")
		if role == Worker {
			fix[0] = "a --token (millrace admin token create makes it), or " + fix[0]
		} else {
			fix[0] = "--pki, or " + fix[0]
		}
	}
	if !hasKey {
		fix = append(fix, "--gossip-key-file")
	}
	instead := "listen"
	if role == Worker {
		instead = "join a cluster"
	}
	return fmt.Errorf("%s: give %s, or %s on 127.0.0.1, or accept the risk with --insecure", risks, strings.Join(fix, " and "), instead)
}

// Exposure describes what an attacker could do at the first address that isn't loopback. It returns "" if all
// addresses are loopback, or if both TLS and a gossip key are in use.
func Exposure(role Role, hasTLS, hasKey bool, addresses ...string) string {
	i := slices.IndexFunc(addresses, func(listen string) bool { return !isLoopback(hostOf(listen)) })
	if hasTLS && hasKey || i < 0 {
		return ""
	}
	subject := "listening on " + addresses[i]
	withoutTLS := "act as a client or a worker: submit jobs, which run programs and read files, and read their results"
	withoutKey := "join the cluster's gossip and impersonate any worker"
	if role == Worker {
		subject = "a worker on " + cmp.Or(hostOf(addresses[i]), "all addresses")
		withoutTLS = "impersonate a coordinator, and make workers run programs and read and write files"
		withoutKey = "join the cluster's gossip and impersonate any member"
	}
	var risks []string
	if !hasTLS {
		risks = append(risks, withoutTLS)
	}
	if !hasKey {
		risks = append(risks, withoutKey)
	}
	return fmt.Sprintf("%s lets anyone who can reach it %s", subject, strings.Join(risks, ", and "))
}

func hostOf(listen string) string {
	host, _, _ := net.SplitHostPort(listen)
	return host
}

// IsLocal reports whether a "host:port" address is loopback. Given a comma-separated list, it checks only the
// first address.
func IsLocal(addresses string) bool {
	first, _, _ := strings.Cut(addresses, ",")
	return isLoopback(hostOf(first))
}

func isLoopback(host string) bool {
	a, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && a.Unmap().IsLoopback()
}
