package sameuser

import (
	"context"
	"errors"
	"net"
	"os"
	"runtime"
	"syscall"
	"testing"
)

// dial returns a connection that its listener has not accepted yet.
func dial(t *testing.T, listen, host string) (net.Conn, net.Listener) {
	l, err := net.Listen("tcp", listen)
	if err != nil {
		t.Skipf("SKIPPED: %v", err)
	}
	_, port, _ := net.SplitHostPort(l.Addr().String())
	c, err := net.Dial("tcp", net.JoinHostPort(host, port))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close(); l.Close() })
	return c, l
}

func accept(t *testing.T, l net.Listener) net.Conn {
	c, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

func TestCheck_AcceptsSameUser(t *testing.T) {
	for listen, host := range map[string]string{"127.0.0.1:0": "127.0.0.1", ":0": "127.0.0.2", "[::1]:0": "::1"} {
		t.Run(host, func(t *testing.T) {
			client, l := dial(t, listen, host)
			checked := make(chan error, 1)
			go func() { checked <- CheckServer(t.Context(), client) }()
			if err := errors.Join(Check(accept(t, l)), <-checked); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestCheckServer_UsesConnectionOwnerNotPortOwner(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: only root can act as another user")
	}
	client, l := dial(t, "127.0.0.1:0", "127.0.0.1")
	// Never unlock the thread, so that it ends with the test and its changed user ID affects nothing else.
	runtime.LockOSThread()
	if err := syscall.Setfsuid(5021); err != nil {
		t.Fatal(err)
	}
	defer syscall.Setfsuid(0)
	accept(t, l)
	if err := CheckServer(t.Context(), client); !errors.Is(err, ErrOtherUser) {
		t.Errorf("got %v", err)
	}
}

// For a socket that no process holds, the kernel reports root or the port's owner as the user. The check must not
// trust that.
func TestCheckServer_RejectsSocketWithoutProcess(t *testing.T) {
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for name, serve := range map[string]func(net.Listener){
		"waiting": func(net.Listener) {},
		"dropped": func(l net.Listener) { l.Close() },
		"closed":  func(l net.Listener) { accept(t, l).Close() },
		"reset": func(l net.Listener) {
			c := accept(t, l).(*net.TCPConn)
			c.SetLinger(0)
			c.Close()
		},
	} {
		client, l := dial(t, "127.0.0.1:0", "127.0.0.1")
		serve(l)
		if err := CheckServer(ended, client); err == nil || errors.Is(err, ErrOtherUser) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
