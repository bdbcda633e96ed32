package identity

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
)

// CheckListenSecurity checks that a Coordinator or Worker can safely listen on the given "host:port" addresses. That
// requires loopback addresses, or both TLS and a gossip key. If insecure is true, the risk is accepted. The error
// describes the risk and the flags that remove it.
func CheckListenSecurity(role Role, hasTLS, hasGossipKey, insecure bool, addresses ...string) error {
	for _, listen := range addresses {
		if _, _, err := net.SplitHostPort(listen); err != nil {
			return fmt.Errorf("%q is not HOST:PORT (an IPv6 address goes in brackets)", listen)
		}
	}
	risks := InsecureListenWarning(role, hasTLS, hasGossipKey, addresses...)
	if insecure || risks == "" {
		return nil
	}

	var remedies []string
	if !hasTLS {
		certFlags := "--tls-cert, --tls-key and --tls-ca (millrace admin certs makes them)"
		if role == Worker {
			remedies = append(remedies, "a --token (millrace admin token create makes it), or "+certFlags)
		} else {
			remedies = append(remedies, "--pki, or "+certFlags)
		}
	}
	if !hasGossipKey {
		remedies = append(remedies, "--gossip-key-file")
	}

	loopbackAction := "listen"
	if role == Worker {
		loopbackAction = "join a cluster"
	}
	return fmt.Errorf("%s: give %s, or %s on 127.0.0.1, or accept the risk with --insecure",
		risks, strings.Join(remedies, " and "), loopbackAction)
}

// InsecureListenWarning describes what an attacker could do at the first address that isn't loopback. It returns "" if
// all addresses are loopback, or if both TLS and a gossip key are in use.
func InsecureListenWarning(role Role, hasTLS, hasGossipKey bool, addresses ...string) string {
	firstExposed := slices.IndexFunc(addresses, func(listen string) bool { return !isLoopbackHost(hostFromAddress(listen)) })
	isProtected := hasTLS && hasGossipKey
	if isProtected || firstExposed < 0 {
		return ""
	}

	subject := "listening on " + addresses[firstExposed]
	withoutTLS := "act as a client or a worker: submit jobs, which run programs and read files, and read their results"
	withoutKey := "join the cluster's gossip and impersonate any worker"
	if role == Worker {
		subject = "a worker on " + cmp.Or(hostFromAddress(addresses[firstExposed]), "all addresses")
		withoutTLS = "impersonate a coordinator, and make workers run programs and read and write files"
		withoutKey = "join the cluster's gossip and impersonate any member"
	}

	var risks []string
	if !hasTLS {
		risks = append(risks, withoutTLS)
	}
	if !hasGossipKey {
		risks = append(risks, withoutKey)
	}
	return fmt.Sprintf("%s lets anyone who can reach it %s", subject, strings.Join(risks, ", and "))
}

func hostFromAddress(address string) string {
	host, _, _ := net.SplitHostPort(address)
	return host
}

// IsLoopbackAddress reports whether a "host:port" address is loopback. Given a comma-separated list, it checks only the
// first address.
func IsLoopbackAddress(addresses string) bool {
	first, _, _ := strings.Cut(addresses, ",")
	return isLoopbackHost(hostFromAddress(first))
}

func isLoopbackHost(host string) bool {
	if host == "localhost" {
		return true
	}
	ip, err := netip.ParseAddr(host)
	return err == nil && ip.Unmap().IsLoopback()
}
