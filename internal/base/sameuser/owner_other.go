//go:build !linux

package sameuser

import (
	"net"
	"os"
)

// socketUserID always returns this process's user, because macOS has no documented call for the owner of a TCP socket.
func socketUserID(_, _ *net.TCPAddr) (int, error) { return os.Geteuid(), nil }
