package shuffle

import (
	"cmp"
	"net"
	"net/netip"
	"os"
	"runtime"
	"syscall"
)

// reservedPort is a port whose number is known before it opens. The worker announces it when it attaches, so that
// even the first lease of a job can name the partner's address.
type reservedPort struct {
	listenAddress, advertisedAddress string // as IP:PORT; empty if the worker has no port
	// placeholderSocket is bound to the port, but doesn't listen. It keeps the kernel from assigning the number to
	// another socket. It is nil if the user has chosen the number.
	placeholderSocket *os.File
}

// reservePort determines the worker's port and its addresses, without listening on it yet.
func reservePort(n NetworkConfig) (reservedPort, error) {
	if n.ListenAddress == "" {
		return reservedPort{}, nil
	}

	local, err := net.ResolveTCPAddr("tcp", n.ListenAddress)
	if err != nil {
		return reservedPort{}, err
	}
	host := cmp.Or(local.AddrPort().Addr().Unmap(), netip.IPv4Unspecified())

	var socket *os.File
	if local.Port == 0 {
		socket, local.Port, err = bindFreePort(host.Is4())
		if err != nil {
			return reservedPort{}, err
		}
		if runtime.GOOS != "linux" { // other systems may not let a listener share the port
			socket.Close()
		}
	}

	advertised := netip.AddrPortFrom(cmp.Or(n.AdvertiseIP, host), uint16(local.Port))
	return reservedPort{listenAddress: local.String(), advertisedAddress: advertised.String(), placeholderSocket: socket}, nil
}

// bindFreePort returns a socket that is bound to a free port, on which another socket may listen.
func bindFreePort(isIPv4 bool) (_ *os.File, port int, err error) {
	family := syscall.AF_INET6
	var address syscall.Sockaddr = &syscall.SockaddrInet6{}
	if isIPv4 {
		family = syscall.AF_INET
		address = &syscall.SockaddrInet4{}
	}

	syscall.ForkLock.RLock() // no child process may inherit the socket
	defer syscall.ForkLock.RUnlock()
	fd, err := syscall.Socket(family, syscall.SOCK_STREAM, 0)
	if err != nil {
		return nil, 0, err
	}
	syscall.CloseOnExec(fd)
	socket := os.NewFile(uintptr(fd), "reserved port")
	defer func() {
		if err != nil {
			socket.Close()
		}
	}()

	if err := syscall.Bind(fd, address); err != nil {
		return nil, 0, err
	}
	if err := syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1); err != nil {
		return nil, 0, err
	}

	address, err = syscall.Getsockname(fd)
	if err != nil {
		return nil, 0, err
	}
	if isIPv4 {
		return socket, address.(*syscall.SockaddrInet4).Port, nil
	}
	return socket, address.(*syscall.SockaddrInet6).Port, nil
}
