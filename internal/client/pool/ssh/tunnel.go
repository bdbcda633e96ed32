package ssh

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"syscall"
	"time"

	"github.com/hashicorp/yamux"
	"golang.org/x/sys/unix"
)

// tunnelEnvVar is the environment variable with which start.sh tells a worker that it was started over ssh.
const tunnelEnvVar = "MILLRACE_OVER_SSH"

// HasTunnel reports whether this process was started by this package, and OpenTunnel has not been called yet.
func HasTunnel() bool { return os.Getenv(tunnelEnvVar) != "" }

// ServerIP returns the IP address at which ssh has reached this machine, or "" if sshd doesn't say.
func ServerIP() string {
	var client, port, server string
	// On an error, server stays empty and fails the check below.
	_, _ = fmt.Sscan(os.Getenv("SSH_CONNECTION"), &client, &port, &server)
	if _, err := netip.ParseAddr(server); err != nil {
		return ""
	}
	return server
}

// When the tunnel ends, a worker sends SIGTERM to its programs, and SIGKILL after ProgramGracePeriod. After
// KillTimeout, the supervisor kills all remaining processes.
const ProgramGracePeriod, KillTimeout = 2 * time.Second, 3 * time.Second

// Tunnel is the worker's end of ssh's standard streams. It lives in the supervisor process, so it survives a crash
// of the supervised child that does the work. The child opens a connection by passing a socket to the supervisor,
// so there is no port or file that other users could reach.
type Tunnel struct {
	// Token is the worker's token; empty if it needs none.
	Token string
	// ChildSocket must be passed to the child process, which calls Dialer with it.
	ChildSocket *os.File

	session      *yamux.Session
	dialRequests *net.UnixConn // the other end of ChildSocket
}

// OpenTunnel takes over the process's standard input and output, and puts /dev/null in their place.
func OpenTunnel() (*Tunnel, error) {
	os.Unsetenv(tunnelEnvVar)
	from, inErr := detachStdStream(unix.Stdin)
	to, outErr := detachStdStream(unix.Stdout)
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, err
	}

	// Finish the handshake (see handshakePrefix): announce the worker, and read its token.
	streams := pipePair{from, to}
	t := &Tunnel{}
	_, err := fmt.Fprintf(streams, "\n%sworker\n", handshakePrefix)
	if err != nil {
		return nil, err
	}
	silent := time.AfterFunc(startupStepTimeout, func() { streams.Close() })
	defer silent.Stop()
	t.Token, err = readToken(streams)
	if err != nil {
		return nil, err
	}

	t.dialRequests, t.ChildSocket, err = socketPair()
	if err != nil {
		return nil, err
	}
	t.session, err = yamux.Client(idleTimeoutPipes{streams}, yamuxConfig())
	if err != nil {
		return nil, err
	}
	go t.relayConnections()
	return t, nil
}

// detachStdStream moves a standard stream to a new file that children don't inherit. Closing that file interrupts
// blocked reads and writes.
func detachStdStream(standard int) (*os.File, error) {
	null, err := os.OpenFile(os.DevNull, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	defer null.Close()

	fd, err := unix.FcntlInt(uintptr(standard), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	err = errors.Join(unix.SetNonblock(fd, true), unix.Dup2(int(null.Fd()), standard))
	return os.NewFile(uintptr(fd), "ssh"), err
}

// Ended returns a channel that is closed when ssh's input has ended, or has been silent for too long.
func (t *Tunnel) Ended() <-chan struct{} { return t.session.CloseChan() }

// relayConnections connects each socket that the child process sends to a new stream in the tunnel. It runs until the
// process exits.
func (t *Tunnel) relayConnections() {
	defer t.session.Close()
	for {
		local, err := receiveSocket(t.dialRequests)
		if err != nil {
			return
		}
		stream, err := t.session.OpenStream()
		if err != nil {
			local.Close()
			return
		}
		go splice(local, tunnelConn{Conn: newPacedConn(stream, t.session.Ping)})
	}
}

// Dialer returns a function that connects through the supervisor's tunnel. The parameter socket is Tunnel.ChildSocket,
// and Dialer takes ownership of it. The address that is dialed is only a label: the far end of the tunnel decides
// where the connection leads.
func Dialer(socket *os.File) (func(ctx context.Context, address string) (net.Conn, error), error) {
	requests, err := fileToUnixConn(socket)
	if err != nil {
		return nil, err
	}

	return func(_ context.Context, name string) (net.Conn, error) {
		ours, theirs, err := socketPair()
		if err != nil {
			return nil, err
		}
		defer theirs.Close()
		if _, _, err = requests.WriteMsgUnix([]byte{0}, unix.UnixRights(int(theirs.Fd())), nil); err != nil {
			ours.Close()
			return nil, err
		}
		return tunnelConn{ours, tunnelAddr(name)}, nil
	}, nil
}

// receiveSocket returns the next socket that a Dialer has sent.
func receiveSocket(from *net.UnixConn) (*net.UnixConn, error) {
	control := make([]byte, unix.CmsgSpace(4)) // room for one descriptor
	_, n, _, _, err := from.ReadMsgUnix(make([]byte, 1), control)
	if err != nil {
		return nil, err
	}

	if messages, _ := unix.ParseSocketControlMessage(control[:n]); len(messages) == 1 {
		if fds, _ := unix.ParseUnixRights(&messages[0]); len(fds) == 1 {
			return fileToUnixConn(os.NewFile(uintptr(fds[0]), "socket"))
		}
	}
	return nil, errors.New("a request to open a connection through the ssh tunnel arrived without a socket descriptor")
}

// socketPair returns two connected sockets: one for this process, and one to pass to another.
func socketPair() (ours *net.UnixConn, theirs *os.File, err error) {
	syscall.ForkLock.RLock() // block forks until both sockets are close-on-exec
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM, 0)
	if err == nil {
		unix.CloseOnExec(fds[0])
		unix.CloseOnExec(fds[1])
	}
	syscall.ForkLock.RUnlock()
	if err != nil {
		return nil, nil, err
	}

	if ours, err = fileToUnixConn(os.NewFile(uintptr(fds[0]), "socket")); err != nil {
		return nil, nil, errors.Join(err, unix.Close(fds[1]))
	}
	return ours, os.NewFile(uintptr(fds[1]), "socket"), nil
}

// fileToUnixConn turns the file of a Unix socket into a connection, and closes the file.
func fileToUnixConn(file *os.File) (*net.UnixConn, error) {
	defer file.Close()
	c, err := net.FileConn(file)
	if err != nil {
		return nil, err
	}
	return c.(*net.UnixConn), nil
}
