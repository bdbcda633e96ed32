//go:build linux && cgo

package modeltest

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

// This file kills a process at an exact point of a commit, which a timer could not hit reliably. Every operation on a
// destination first calls admitOperation: file operations through a seccomp filter, packets for PostgreSQL through a
// TCP proxy, and requests to a bucket through the fault hook in folder_test.go.

// tripwire kills a process just before its nth operation on the destination. An operation is a rename, link or
// unlink on disk, a request that changes a bucket, or a packet sent to PostgreSQL. Millrace is unaware of the
// tripwire.
type tripwire struct {
	// watchesFiles makes the kernel report the file operations of processes that start from now on.
	watchesFiles bool

	mu                  sync.Mutex
	kill                func() // nil unless the wire is armed
	pause               func() // if it is not nil, it is called instead of kill; see armPause
	operationsUntilKill int    // operations until the kill
	watchedFolder       string // only file operations below this folder count
}

// arm makes the tripwire call kill just before the nth operation from now, and reject that and all later operations.
func (w *tripwire) arm(n int, folder string, kill func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.operationsUntilKill, w.watchedFolder, w.kill = n, folder, kill
}

// armPause makes the nth operation from now wait until pause has returned. All other operations go ahead.
func (w *tripwire) armPause(n int, folder string, pause func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.operationsUntilKill, w.watchedFolder, w.pause = n, folder, pause
}

// disarm turns the tripwire off, and reports whether it has killed the process.
func (w *tripwire) disarm() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.kill, w.pause, w.watchedFolder = nil, nil, ""
	return w.operationsUntilKill <= 0
}

// admitOperation counts an operation, and reports whether it may take place.
func (w *tripwire) admitOperation() bool {
	if pause := w.countTowardsPause(); pause != nil {
		pause()
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	if w.kill == nil {
		return true
	}
	if w.operationsUntilKill--; w.operationsUntilKill == 0 {
		w.kill()
	}
	return w.operationsUntilKill > 0
}

// countTowardsPause counts an operation, and returns the function of armPause if the operation must wait for it.
func (w *tripwire) countTowardsPause() func() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.pause == nil {
		return nil
	}
	if w.operationsUntilKill--; w.operationsUntilKill != 0 {
		return nil
	}
	return w.pause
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
		listener, err := interceptSyscalls(unix.SYS_RENAMEAT, unix.SYS_RENAMEAT2, unix.SYS_LINKAT, unix.SYS_UNLINKAT)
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
			w.serveInterceptedSyscalls(listener, child)
		}
	}()
	err = <-started
	return p, err
}

// interceptSyscalls installs a seccomp filter on this thread and its future children. Each of the given system calls
// then blocks until it is approved through the returned file descriptor. See seccomp_unotify(2).
func interceptSyscalls(numbers ...uint32) (int, error) {
	// The BPF program loads the call's number, compares it with each of the numbers, and allows any other call.
	filter := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}}
	for _, number := range numbers {
		filter = append(filter,
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ, K: number, Jf: 1},
			unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF})
	}
	filter = append(filter, unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW})

	must.Do(unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_NEW_LISTENER,
		uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, errno
	}
	return int(listener), nil
}

// seccompNotification is the kernel's struct seccomp_notif. The first two arguments of each intercepted call are a
// folder and a path.
type seccompNotification struct {
	id                 uint64
	threadID           uint32
	_                  [20]byte
	dirFD, pathPointer int64
	_                  [4]uint64
}

// seccompResponse is the kernel's struct seccomp_notif_resp.
type seccompResponse struct {
	id    uint64
	_     [12]byte
	flags uint32
}

// serveInterceptedSyscalls approves the child's intercepted system calls, unless the tripwire fires. It returns when
// the child has ended.
func (w *tripwire) serveInterceptedSyscalls(listener, child int) {
	events := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}, {Fd: int32(child), Events: unix.POLLIN}}
	for events[1].Revents == 0 {
		if _, err := unix.Poll(events, -1); err != nil || events[0].Revents == 0 {
			continue
		}

		var call seccompNotification
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(listener), unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&call)))
		if errno == 0 && (!w.touchesWatchedFolder(call) || w.admitOperation()) {
			answer := seccompResponse{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			unix.Syscall(unix.SYS_IOCTL, uintptr(listener), unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&answer)))
		}
	}
}

// touchesWatchedFolder reports whether a call changes an existing name in the watched folder.
func (w *tripwire) touchesWatchedFolder(call seccompNotification) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.watchedFolder == "" {
		return false
	}

	// Read the path from the caller's memory.
	memory, err := os.Open(fmt.Sprintf("/proc/%d/mem", call.threadID))
	if err != nil {
		return false
	}
	defer memory.Close()
	text := make([]byte, unix.PathMax)
	memory.ReadAt(text, call.pathPointer) // ignore the error, because even a short read includes the path
	path := unix.ByteSliceToString(text)

	// Resolve a relative path against the call's folder descriptor, or the working directory.
	if !filepath.IsAbs(path) {
		link := fmt.Sprint("fd/", call.dirFD)
		if int32(call.dirFD) == unix.AT_FDCWD {
			link = "cwd"
		}
		base, _ := os.Readlink(fmt.Sprintf("/proc/%d/%s", call.threadID, link))
		path = filepath.Join(base, path)
	}

	_, err = os.Lstat(path)
	return err == nil && strings.HasPrefix(path, w.watchedFolder)
}

// startTCPProxy returns the address of a TCP proxy for a server. Each packet from a client counts as one operation for
// the tripwire.
func (w *tripwire) startTCPProxy(t *testing.T, server string) string {
	listener := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go w.forwardConnection(client, server)
		}
	}()
	return listener.Addr().String()
}

func (w *tripwire) forwardConnection(client net.Conn, address string) {
	defer client.Close()
	server, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	defer server.Close()
	go func() { io.Copy(client, server); client.Close() }()
	for packet := make([]byte, 32<<10); ; {
		n, err := client.Read(packet)
		if err != nil || !w.admitOperation() {
			return
		}
		server.Write(packet[:n])
	}
}
