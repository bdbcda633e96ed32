package e2e

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/must"
)

// This file breaks a folder for one host. It uses the permission events of fanotify, with which the kernel asks the
// test before it opens or reads a file on a mount. Each host has its own mount namespace, and therefore its own copy of
// the mount, so the other hosts are unaffected. Unlike strace, this slows down no other system call.

// fileFault describes what is wrong with a mounted folder.
type fileFault struct {
	events       uint64 // the affected operations, as a mask of fanotify events
	pathContains string // if set, only matching files are affected
	delay        time.Duration
	errno        unix.Errno // the error after the delay, or zero for success
}

const (
	fileOpens = unix.FAN_OPEN_PERM
	allOpens  = unix.FAN_OPEN_PERM | unix.FAN_ONDIR
	fileReads = unix.FAN_ACCESS_PERM
	// untilRepair is a delay that outlasts every fault.
	untilRepair = 24 * time.Hour
)

// mountTmpfs creates a folder that is a mount of its own, as breakMount requires. Hosts see the mount only if they
// boot afterwards.
func (w *testEnv) mountTmpfs(folder string) {
	w.Helper()
	must.OK(w, os.MkdirAll(w.path(folder), 0o755))
	if err := unix.Mount("none", w.path(folder), "tmpfs", 0, "mode=700"); err != nil {
		w.Skipf("SKIPPED: cannot mount a file system, which needs root: %v", err)
	}
	w.Cleanup(func() { must.OK(w, unix.Unmount(w.path(folder), unix.MNT_DETACH)) })
}

// breakMount applies a fault to a running host's view of a folder from mountTmpfs.
func (s *netCluster) breakMount(host, folder string, f fileFault) (repair func()) {
	s.Helper()
	fd, err := unix.FanotifyInit(unix.FAN_CLASS_PRE_CONTENT|unix.FAN_NONBLOCK|unix.FAN_CLOEXEC, unix.O_RDONLY|unix.O_CLOEXEC)
	must.OK(s, err)
	group := os.NewFile(uintptr(fd), "fanotify")
	mount := fmt.Sprintf("/proc/%d/root%s", s.members[host].cmd.Process.Pid, s.path(folder))
	must.OK(s, unix.FanotifyMark(fd, unix.FAN_MARK_ADD|unix.FAN_MARK_MOUNT, f.events, unix.AT_FDCWD, mount))

	repaired := make(chan struct{})
	var handlers sync.WaitGroup
	handlers.Go(func() {
		for {
			var event unix.FanotifyEventMetadata
			if err := binary.Read(group, binary.NativeEndian, &event); err != nil {
				if !errors.Is(err, os.ErrClosed) {
					s.Errorf("read a fanotify event: %v", err)
				}
				return
			}
			handlers.Go(func() {
				if err := f.respond(group, event.Fd, repaired); errors.Is(err, unix.EINVAL) {
					s.Errorf("cannot inject an I/O error, which needs Linux 6.14: %v", err)
				}
			})
		}
	})

	repair = sync.OnceFunc(func() {
		group.Close() // this permits the operations that still wait
		close(repaired)
		handlers.Wait()
	})
	s.Cleanup(repair)
	return repair
}

// respond decides the outcome of one operation on a file. It fails if the process has died or the fault is over.
func (f fileFault) respond(group *os.File, file int32, repaired <-chan struct{}) error {
	defer unix.Close(int(file))
	response := unix.FanotifyResponse{Fd: file, Response: unix.FAN_ALLOW}
	if path, _ := os.Readlink(fmt.Sprint("/proc/self/fd/", file)); strings.Contains(path, f.pathContains) {
		select {
		case <-time.After(f.delay):
		case <-repaired:
		}
		if f.errno != 0 {
			response.Response = unix.FAN_DENY | uint32(f.errno)<<unix.FAN_ERRNO_SHIFT
		}
	}
	return binary.Write(group, binary.NativeEndian, response)
}
