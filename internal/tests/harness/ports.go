package harness

import (
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
)

// triedPorts holds the ports that FreePorts has tried. FreePorts never returns a port twice, because a test may
// restart its server on that port, and other members of its cluster keep dialing it.
var triedPorts sync.Map

// FreePorts returns n unused ports below the ephemeral range. An ephemeral port would be unsafe, because an
// outgoing connection could take it while the server is down. If the server's own client took the port, the client
// would connect to itself.
func FreePorts(n int) (ports []string, err error) {
	const from, to, tries = 20_000, 32_000, 100
	for range tries {
		port := strconv.Itoa(from + rand.IntN(to-from))
		if _, given := triedPorts.LoadOrStore(port, true); given {
			continue
		}
		free, failed := net.Listen("tcp", "127.0.0.1:"+port)
		if failed != nil {
			err = failed
			continue
		}
		defer free.Close()
		ports = append(ports, port)
		if len(ports) == n {
			return ports, nil
		}
	}
	return nil, fmt.Errorf("no port is free: %w", err)
}
