// Package network decides which addresses a worker connects to for a job, and which
// password belongs to each. It covers Kafka, PostgreSQL and webhooks. It doesn't restrict
// the connections that a job's own programs make.
package network

import (
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
)

// anyAddress allows every TCP address, but no Unix socket.
const anyAddress = "*"

// Rules are the addresses that the operator allows. A nil *Rules allows every address: it is
// for a process that runs its own user's job.
type Rules struct {
	passwords map[string]string // by allowed address; empty for no password
}

// Parse reads entries of the form ADDRESS or ADDRESS=VARIABLE. An address is HOST:PORT, the
// path of a Unix socket, or *. The environment variable holds the address's password.
func Parse(entries []string) (*Rules, error) {
	r := &Rules{passwords: map[string]string{}}
	for _, entry := range entries {
		address, variable, hasPassword := strings.Cut(entry, "=")
		password := os.Getenv(variable)
		switch {
		case address != anyAddress && !isSocket(address) && !isHostPort(address):
			return nil, fmt.Errorf("--allow-connect %s: write HOST:PORT, the path of a Unix socket, or *", address)
		case hasPassword && address == anyAddress:
			return nil, fmt.Errorf("--allow-connect %s: a password belongs to one address: write HOST:PORT=VARIABLE", address)
		case hasPassword && password == "": // The text after = may be a password, so don't print it.
			return nil, fmt.Errorf("--allow-connect %s: the text after = must name an environment variable that holds the password", address)
		}
		if r.passwords[address] == "" {
			r.passwords[address] = password
		}
	}
	return r, nil
}

func isSocket(address string) bool { return strings.HasPrefix(address, "/") }

func isHostPort(address string) bool {
	host, port, err := net.SplitHostPort(address)
	number, badPort := strconv.ParseUint(port, 10, 16)
	return err == nil && badPort == nil && number > 0 && host != "" && !strings.ContainsAny(host, "*/@")
}

// Check returns an error unless the address is allowed. Addresses are compared byte by byte,
// before any name is resolved: a client may control what its own names resolve to.
func (r *Rules) Check(address string) error {
	if r == nil {
		return nil
	}
	_, named := r.passwords[address]
	_, all := r.passwords[anyAddress]
	if named || all && !isSocket(address) {
		return nil
	}
	return processor.Unable("this worker may not connect to %s: its operator can allow that with --allow-connect %[1]s", address)
}

// Password returns the password that the operator gave for an address, or "".
func (r *Rules) Password(address string) string { return r.passwords[address] }
