package server

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/cluster/shuffle"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/worker/agent"
	"github.com/millrace/millrace/worker/session"
)

// Limits of the configuration, in bytes.
const (
	// minMemoryBytes is the minimum memory in which a batch can run.
	minMemoryBytes = 16 << 20
	// minTempBytes is the minimum disk space with which a query can spill.
	minTempBytes = 1 << 20
	// maxZoneBytes is the longest zone name.
	maxZoneBytes = 63
)

// validate returns all errors in the configuration. It also rejects the labels and zones that a
// coordinator would refuse.
func (c Config) validate() error {
	var errs []error
	require := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}

	// Addresses.
	require(len(c.Join) > 0 || c.Tunneled,
		"a worker needs --join HOST:PORT, the gossip address of a coordinator or another member of the cluster")
	for _, member := range c.Join {
		host, port, ok := parseHostPort(member)
		require(ok && host != "" && port > 0,
			"the member to join %q: it must be HOST:PORT, an IPv6 address in brackets, the port from 1 to 65535 (--join)", member)
	}
	_, _, ok := parseHostPort(c.Gossip)
	require(ok || c.Gossip == "",
		"gossip on %q: it must be HOST:PORT, an IPv6 address in brackets, the port up to 65535 (--gossip)", c.Gossip)
	errs = append(errs, c.validateName(), shuffle.CheckPortFlag(c.ExchangePort))

	// Identity and users.
	require(len(c.Host) <= protocol.MaxHostNameBytes && utf8.ValidString(c.Host) && !strings.ContainsFunc(c.Host, isForbiddenInName),
		"the host %.80q: it has at most %d bytes, in UTF-8, without slashes or spaces (--host)", c.Host, protocol.MaxHostNameBytes)
	require(c.Owner == "" || c.hasTLS(),
		"--owner needs --token or a certificate: without TLS, every caller can claim that name")
	require(len(c.OnlyFor) == 0 || c.hasTLS(),
		"--only-for needs --token or a certificate: without TLS, every caller can claim those names")
	require(!c.Unconfined || slices.Equal(c.OnlyFor, []string{c.Owner}),
		"a worker that doesn't confine programs must serve only its owner (--only-for)")

	// Labels and zone.
	require(len(c.Labels) <= jobspec.MaxLabels, "%d labels: a worker has at most %d (--label)", len(c.Labels), jobspec.MaxLabels)
	for name, value := range c.Labels {
		require(name != "" && max(len(name), len(value)) <= jobspec.MaxLabelBytes && utf8.ValidString(name+value),
			"the label %.140q: its name has 1 to %d bytes, its value at most as many, in UTF-8 (--label)",
			name+"="+value, jobspec.MaxLabelBytes)
	}
	require(len(c.Zone) <= maxZoneBytes && utf8.ValidString(c.Zone),
		"the zone %.80q: it has at most %d bytes, in UTF-8 (--zone)", c.Zone, maxZoneBytes)

	// Resources and time.
	limits := agent.Config{
		Name: c.Name, Slots: c.Slots, MemoryBytes: c.MemoryBytes, TempBytes: c.TempBytes, DrainGracePeriod: c.DrainWithin,
	}
	errs = append(errs, limits.Validate())
	require(c.MemoryBytes <= 0 || c.MemoryBytes >= minMemoryBytes,
		"%d bytes of memory for batches: a worker needs at least %d (--max-memory)", c.MemoryBytes, minMemoryBytes)
	require(c.TempBytes <= 0 || c.TempBytes >= minTempBytes,
		"%d bytes for temporary files: a worker needs at least %d (--temp-bytes)", c.TempBytes, minTempBytes)
	require(c.Until.IsZero() || time.Until(c.Until) > session.FinalDrainLeadTime,
		"the worker must end at %s, which leaves no time for a batch: it needs more than %v (--until)",
		c.Until.Format(time.RFC3339), session.FinalDrainLeadTime)

	errs = append(errs, c.Watch.Check(c.hasTLS(), c.Insecure))
	return errors.Join(errs...)
}

// parseHostPort parses HOST:PORT with a numeric port.
func parseHostPort(address string) (host string, port uint64, ok bool) {
	host, digits, err := net.SplitHostPort(address)
	port, portErr := strconv.ParseUint(digits, 10, 16)
	return host, port, err == nil && portErr == nil
}

func (c Config) validateName() error {
	if !utf8.ValidString(c.Name) || strings.ContainsFunc(c.Name, isForbiddenInName) {
		return fmt.Errorf("the worker's name %q: it must be UTF-8, without slashes, spaces or unprintable characters (--name)", c.Name)
	}
	return nil
}

// isForbiddenInName reports whether a character is forbidden in a worker's name. Names appear in file names,
// addresses and logs.
func isForbiddenInName(r rune) bool { return r == '/' || unicode.IsSpace(r) || !unicode.IsPrint(r) }
