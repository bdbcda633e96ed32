//go:build !unix

package admission

import "net"

func withPooledReads(c *meteredConn) net.Conn { return c }
