package sameuser

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"

	"golang.org/x/sys/unix"
)

// socketID is inet_diag_sockid of sock_diag(7). Its ports and addresses are big-endian.
type socketID struct {
	Port, PeerPort       [2]byte
	Address, PeerAddress [16]byte
	_                    uint32
	Cookie               int64
}

// anyCookie makes the kernel look up a socket by its addresses alone.
const anyCookie = -1

// request is a netlink message that contains an inet_diag_req_v2.
type request struct {
	Header           unix.NlMsghdr
	Family, Protocol uint8
	_                [6]byte
	ID               socketID
}

// socket is inet_diag_msg.
type socket struct {
	_, State, _, _ uint8
	_              socketID
	_              [3]uint32
	User, Inode    uint32
}

// ownerOf returns the user ID of the socket with the given local address and peer address.
func ownerOf(at, peer *net.TCPAddr) (int, error) {
	s, err := lookUp(requestFor(at, peer))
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
		return int(s.User), nil
	case s.State == unix.BPF_TCP_SYN_RECV, s.State == unix.BPF_TCP_ESTABLISHED:
		return 0, errNotAccepted
	}
	return 0, errors.New("the connection is closed")
}

func requestFor(at, peer *net.TCPAddr) request {
	r := request{Family: unix.AF_INET6, Protocol: unix.IPPROTO_TCP, ID: socketID{Cookie: anyCookie}}
	r.Header = unix.NlMsghdr{Len: uint32(binary.Size(r)), Type: unix.SOCK_DIAG_BY_FAMILY, Flags: unix.NLM_F_REQUEST}
	if at.IP.To4() != nil {
		r.Family = unix.AF_INET
	}
	binary.BigEndian.PutUint16(r.ID.Port[:], uint16(at.Port))
	binary.BigEndian.PutUint16(r.ID.PeerPort[:], uint16(peer.Port))
	copy(r.ID.Address[:], at.AddrPort().Addr().Unmap().AsSlice())
	copy(r.ID.PeerAddress[:], peer.AddrPort().Addr().Unmap().AsSlice())
	return r
}

// lookUp asks the kernel for one socket. The cost is independent of the number of sockets.
func lookUp(r request) (s socket, err error) {
	kernel, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return s, err
	}
	defer unix.Close(kernel)
	message, _ := binary.Append(nil, binary.NativeEndian, r) // can't fail, because r has a fixed size
	if _, err := unix.Write(kernel, message); err != nil {
		return s, err
	}
	// The kernel drops the part of its answer that doesn't fit into this buffer.
	answer := make([]byte, unix.SizeofNlMsghdr+binary.Size(s))
	n, err := unix.Read(kernel, answer)
	if err != nil {
		return s, err
	}
	var header unix.NlMsghdr
	if _, err := binary.Decode(answer[:n], binary.NativeEndian, &header); err != nil {
		return s, err
	}
	body := answer[unix.SizeofNlMsghdr:n]
	if header.Type == unix.NLMSG_ERROR {
		return s, unix.Errno(-int32(binary.NativeEndian.Uint32(body)))
	}
	_, err = binary.Decode(body, binary.NativeEndian, &s)
	return s, err
}
