package sameuser

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"

	"golang.org/x/sys/unix"
)

// Linux reports the owner of a socket through the netlink protocol sock_diag(7), which the tool ss also uses. Both ends
// of a connection within one machine are in the same kernel, so we can look up the peer's socket by its addresses. The
// structs below mirror the kernel's, and their blank fields skip what we don't need.

// socketID is inet_diag_sockid of sock_diag(7). Its ports and addresses are big-endian.
type socketID struct {
	Port, PeerPort       [2]byte
	Address, PeerAddress [16]byte
	_                    uint32
	Cookie               int64
}

// anySocketCookie makes the kernel look up a socket by its addresses alone.
const anySocketCookie = -1

// sockDiagRequest is a netlink message that contains an inet_diag_req_v2.
type sockDiagRequest struct {
	Header           unix.NlMsghdr
	Family, Protocol uint8
	_                [6]byte
	ID               socketID
}

// sockDiagResponse is inet_diag_msg.
type sockDiagResponse struct {
	_, State, _, _ uint8
	_              socketID
	_              [3]uint32
	UserID, Inode  uint32
}

// socketUserID returns the user ID of the socket with the given local address and peer address.
func socketUserID(local, peer *net.TCPAddr) (int, error) {
	s, err := querySockDiag(newSockDiagRequest(local, peer))
	switch {
	case errors.Is(err, unix.ENOENT):
		return 0, errors.New("the connection is closed, or the kernel lacks the module tcp_diag")
	case err != nil:
		return 0, fmt.Errorf("ask the kernel with sock_diag: %w", err)
	case s.State == unix.BPF_TCP_LISTEN: // the kernel found only the listening socket
		return 0, errNotAccepted
	// Trust the user ID only if the socket has an inode. Without one, no process holds the socket, and the kernel
	// may report root.
	case s.Inode != 0:
		return int(s.UserID), nil
	case s.State == unix.BPF_TCP_SYN_RECV, s.State == unix.BPF_TCP_ESTABLISHED:
		return 0, errNotAccepted
	}
	return 0, errClosed
}

func newSockDiagRequest(local, peer *net.TCPAddr) sockDiagRequest {
	r := sockDiagRequest{Family: unix.AF_INET6, Protocol: unix.IPPROTO_TCP, ID: socketID{Cookie: anySocketCookie}}
	r.Header = unix.NlMsghdr{Len: uint32(binary.Size(r)), Type: unix.SOCK_DIAG_BY_FAMILY, Flags: unix.NLM_F_REQUEST}
	if local.IP.To4() != nil {
		r.Family = unix.AF_INET
	}

	binary.BigEndian.PutUint16(r.ID.Port[:], uint16(local.Port))
	binary.BigEndian.PutUint16(r.ID.PeerPort[:], uint16(peer.Port))
	copy(r.ID.Address[:], local.AddrPort().Addr().Unmap().AsSlice())
	copy(r.ID.PeerAddress[:], peer.AddrPort().Addr().Unmap().AsSlice())
	return r
}

// querySockDiag asks the kernel for one socket. The cost is independent of the number of sockets.
func querySockDiag(r sockDiagRequest) (s sockDiagResponse, err error) {
	kernel, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return s, err
	}
	defer unix.Close(kernel)

	message, _ := binary.Append(nil, binary.NativeEndian, r) // can't fail, because r has a fixed size
	if _, err := unix.Write(kernel, message); err != nil {
		return s, err
	}

	// The kernel drops the part of its response that doesn't fit into this buffer.
	response := make([]byte, unix.SizeofNlMsghdr+binary.Size(s))
	n, err := unix.Read(kernel, response)
	if err != nil {
		return s, err
	}

	var header unix.NlMsghdr
	if _, err := binary.Decode(response[:n], binary.NativeEndian, &header); err != nil {
		return s, err
	}
	body := response[unix.SizeofNlMsghdr:n]
	if header.Type == unix.NLMSG_ERROR {
		return s, unix.Errno(-int32(binary.NativeEndian.Uint32(body)))
	}
	_, err = binary.Decode(body, binary.NativeEndian, &s)
	return s, err
}
