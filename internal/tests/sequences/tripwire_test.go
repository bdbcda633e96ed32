//go:build linux && cgo

package sequences

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// tripwire kills a process just before its nth operation on the destination. An operation is a rename, link or
// unlink on disk, a request that changes a bucket, or a packet sent to PostgreSQL. Millrace is unaware of the
// tripwire.
type tripwire struct {
	// watchesFiles makes the kernel report the file operations of processes that start from now on.
	watchesFiles bool

	mu     sync.Mutex
	kill   func() // nil unless the wire is armed
	left   int    // operations until the kill
	folder string // only file operations below this folder count
}

func (w *tripwire) arm(n int, folder string, kill func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.left, w.folder, w.kill = n, folder, kill
}

// disarm turns the tripwire off, and reports whether it has killed the process.
func (w *tripwire) disarm() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.kill, w.folder = nil, ""
	return w.left <= 0
}

// allows counts an operation, and reports whether it may take place.
func (w *tripwire) allows() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.kill == nil {
		return true
	}
	if w.left--; w.left == 0 {
		w.kill()
	}
	return w.left > 0
}

// launch starts a process. If w.watchesFiles is set, the process inherits a seccomp filter from a dedicated thread.
// That thread approves each of the process's file operations, and ends with the process.
func (w *tripwire) launch(cmd *exec.Cmd) (p *harness.Process, err error) {
	if !w.watchesFiles {
		return harness.Launch(cmd)
	}
	started := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, because a filter can't be removed
		listener, err := interceptCalls(unix.SYS_RENAMEAT, unix.SYS_RENAMEAT2, unix.SYS_LINKAT, unix.SYS_UNLINKAT)
		if err != nil {
			started <- fmt.Errorf("install a seccomp filter: %w", err)
			return
		}
		defer unix.Close(listener)
		var child int
		cmd.SysProcAttr.PidFD = &child
		p, err = harness.Launch(cmd)
		if started <- err; err == nil {
			defer unix.Close(child)
			w.serveCalls(listener, child)
		}
	}()
	err = <-started
	return p, err
}

// interceptCalls installs a seccomp filter on this thread and its future children. Each of the given system calls
// then blocks until it is approved through the returned file descriptor. See seccomp_unotify(2).
func interceptCalls(numbers ...uint32) (int, error) {
	filter := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}}
	for _, number := range numbers {
		filter = append(filter,
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ, K: number, Jf: 1},
			unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF})
	}
	filter = append(filter, unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW})
	must.Do(unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_NEW_LISTENER, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, errno
	}
	return int(listener), nil
}

// systemCall is the kernel's struct seccomp_notif. The first two arguments of each intercepted call are a folder
// and a path.
type systemCall struct {
	id           uint64
	thread       uint32
	_            [20]byte
	folder, path int64
	_            [4]uint64
}

// callAnswer is the kernel's struct seccomp_notif_resp.
type callAnswer struct {
	id    uint64
	_     [12]byte
	flags uint32
}

// serveCalls approves the child's intercepted system calls, unless the tripwire fires. It returns when the child
// has ended.
func (w *tripwire) serveCalls(listener, child int) {
	events := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}, {Fd: int32(child), Events: unix.POLLIN}}
	for events[1].Revents == 0 {
		if _, err := unix.Poll(events, -1); err != nil || events[0].Revents == 0 {
			continue
		}
		var call systemCall
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(listener), unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&call)))
		if errno == 0 && (!w.concerns(call) || w.allows()) {
			answer := callAnswer{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			unix.Syscall(unix.SYS_IOCTL, uintptr(listener), unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&answer)))
		}
	}
}

// concerns reports whether a call changes an existing name in the watched folder.
func (w *tripwire) concerns(call systemCall) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.folder == "" {
		return false
	}
	memory, err := os.Open(fmt.Sprintf("/proc/%d/mem", call.thread))
	if err != nil {
		return false
	}
	defer memory.Close()
	text := make([]byte, unix.PathMax)
	memory.ReadAt(text, call.path) // ignore the error, because even a short read includes the path
	path := unix.ByteSliceToString(text)
	if !filepath.IsAbs(path) {
		link := fmt.Sprint("fd/", call.folder)
		if int32(call.folder) == unix.AT_FDCWD {
			link = "cwd"
		}
		base, _ := os.Readlink(fmt.Sprintf("/proc/%d/%s", call.thread, link))
		path = filepath.Join(base, path)
	}
	_, err = os.Lstat(path)
	return err == nil && strings.HasPrefix(path, w.folder)
}

// proxy returns the address of a TCP proxy for a server. Each packet from a client counts as one operation for the
// tripwire.
func (w *tripwire) proxy(t *testing.T, server string) string {
	listener := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go w.forward(client, server)
		}
	}()
	return listener.Addr().String()
}

func (w *tripwire) forward(client net.Conn, address string) {
	defer client.Close()
	server, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	defer server.Close()
	go func() { io.Copy(client, server); client.Close() }()
	for packet := make([]byte, 32<<10); ; {
		n, err := client.Read(packet)
		if err != nil || !w.allows() {
			return
		}
		server.Write(packet[:n])
	}
}
