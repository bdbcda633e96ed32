package storetest

import (
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
)

// givenPorts are never returned again: a test may restart its server there, and the other
// members of its fleet keep calling the port.
var givenPorts sync.Map

// FreePorts are ports that nobody listens at, below those that the system gives to outgoing
// connections: one of them would take the place of a server that was killed, even its own
// client's, which then speaks to itself.
func FreePorts(n int) (ports []string, err error) {
	const from, to, tries = 20_000, 32_000, 100
	for range tries {
		port := strconv.Itoa(from + rand.IntN(to-from))
		if _, given := givenPorts.LoadOrStore(port, true); given {
			continue
		}
		free, failed := net.Listen("tcp", "127.0.0.1:"+port)
		if failed != nil {
			err = failed
			continue
		}
		defer free.Close()
		if ports = append(ports, port); len(ports) == n {
			return ports, nil
		}
	}
	return nil, fmt.Errorf("no port is free: %w", err)
}
