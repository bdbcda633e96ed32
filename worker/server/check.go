package server

import (
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/worker/agent"
)

// Limits of the configuration, in bytes.
const (
	// minMemory is the least memory in which a batch can run.
	minMemory = 16 << 20
	// minTemp is the least disk space with which a query can spill.
	minTemp = 1 << 20
	// maxZone is the longest zone name.
	maxZone = 63
)

// check returns all errors in the configuration.
func (c Config) check() error {
	limits := agent.Config{Name: c.Name, Slots: c.Slots, MemoryBytes: c.MemoryBytes, TempBytes: c.TempBytes, DrainWithin: c.DrainWithin}
	return errors.Join(c.checkJoin(), c.checkGossip(), c.checkName(), c.checkLabels(), limits.Check(), c.checkRoom(),
		c.Watch.Check(c.TLS.Set(), c.Insecure))
}

// checkJoin checks the seed addresses. Without one, the worker could never find the fleet.
func (c Config) checkJoin() error {
	if len(c.Join) == 0 {
		return errors.New("a worker needs --join HOST:PORT, the gossip address of a coordinator or another member of the fleet")
	}
	var faults []error
	for _, member := range c.Join {
		host, port, err := net.SplitHostPort(member)
		n, bad := strconv.ParseUint(port, 10, 16)
		if err != nil || host == "" || bad != nil || n == 0 {
			faults = append(faults, fmt.Errorf("the member to join %q: it must be HOST:PORT, an IPv6 address in brackets, the port from 1 to 65535 (--join)", member))
		}
	}
	return errors.Join(faults...)
}

func (c Config) checkGossip() error {
	_, port, err := net.SplitHostPort(c.Gossip)
	if _, bad := strconv.ParseUint(port, 10, 16); c.Gossip != "" && (err != nil || bad != nil) {
		return fmt.Errorf("gossip on %q: it must be HOST:PORT, an IPv6 address in brackets, the port up to 65535 (--gossip)", c.Gossip)
	}
	return nil
}

func (c Config) checkName() error {
	if !utf8.ValidString(c.Name) || strings.ContainsFunc(c.Name, unfit) {
		return fmt.Errorf("the worker's name %q: it must be UTF-8, without slashes, spaces or unprintable characters (--name)", c.Name)
	}
	return nil
}

// unfit reports whether a character is forbidden in a worker's name. Names appear in file names,
// addresses and logs.
func unfit(r rune) bool { return r == '/' || unicode.IsSpace(r) || !unicode.IsPrint(r) }

// checkLabels rejects the labels and zones that a coordinator would refuse.
func (c Config) checkLabels() error {
	var faults []error
	if len(c.Labels) > api.MaxLabels {
		faults = append(faults, fmt.Errorf("%d labels: a worker has at most %d (--label)", len(c.Labels), api.MaxLabels))
	}
	for name, value := range c.Labels {
		if name == "" || max(len(name), len(value)) > api.MaxLabelBytes || !utf8.ValidString(name+value) {
			faults = append(faults, fmt.Errorf("the label %.140q: its name has 1 to %d bytes, its value at most as many, in UTF-8 (--label)", name+"="+value, api.MaxLabelBytes))
		}
	}
	if len(c.Zone) > maxZone || !utf8.ValidString(c.Zone) {
		faults = append(faults, fmt.Errorf("the zone %.80q: it has at most %d bytes, in UTF-8 (--zone)", c.Zone, maxZone))
	}
	return errors.Join(faults...)
}

// checkRoom checks that the memory and disk limits allow at least one batch.
func (c Config) checkRoom() error {
	var faults []error
	if c.MemoryBytes > 0 && c.MemoryBytes < minMemory {
		faults = append(faults, fmt.Errorf("%d bytes of memory for batches: a worker needs at least %d (--max-memory)", c.MemoryBytes, minMemory))
	}
	if c.TempBytes > 0 && c.TempBytes < minTemp {
		faults = append(faults, fmt.Errorf("%d bytes for temporary files: a worker needs at least %d (--temp-bytes)", c.TempBytes, minTemp))
	}
	return errors.Join(faults...)
}
