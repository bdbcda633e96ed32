package command

import (
	"bytes"
	"io"
	"math"
	"os"
	"strconv"
	"sync"
	"syscall"
)

// orphanKillerScript kills the programs of a dead worker. Each worker process starts one shell, the orphan killer, that
// runs this script. The shell reads a pipe that only the worker holds open, so it notices when the worker dies for any
// reason. It finds processes by the environment variable markerEnvVar, even if they have left their process group.
// Because a process may fork while it is being killed, the script repeats its search until three in a row find nothing.
const orphanKillerScript = `
read -r end && exit 0
quiet=0 sweeps=0
while [ $quiet -lt 3 ] && [ $sweeps -lt 100 ]; do
	quiet=$((quiet + 1)) sweeps=$((sweeps + 1))
	for file in $(grep -lsF "$1" /proc/[0-9]*/environ); do
		pid=${file#/proc/} pid=${pid%/environ}
		kill -s KILL -- "-$pid" "$pid" 2>/dev/null
		quiet=0
	done
	sleep 0.1
done
`

// orphanKiller is the shell that kills this worker's programs if the worker dies (see orphanKillerScript). It runs as
// long as any step holds it with acquireOrphanKiller.
var orphanKiller struct {
	mu      sync.Mutex
	holders int
	process *os.Process
	pipe    *os.File
	// status is the shell's status file in /proc. It stays open, because it is read at the end of every invocation.
	status *os.File
	text   bytes.Buffer // the buffer for reading the status file
}

// acquireOrphanKiller keeps the orphan killer running until release is called. Without /bin/sh, it has no effect.
func acquireOrphanKiller() (release func()) {
	orphanKiller.mu.Lock()
	defer orphanKiller.mu.Unlock()
	orphanKiller.holders++
	if orphanKiller.holders == 1 {
		startOrphanKiller()
	}
	return sync.OnceFunc(releaseOrphanKiller)
}

// orphanKillerWasSignalled reports whether the orphan killer has died, or is about to. A user never signals only that
// shell, so this means that all of the worker's processes got the signal.
func orphanKillerWasSignalled() bool {
	orphanKiller.mu.Lock()
	defer orphanKiller.mu.Unlock()
	if orphanKiller.status == nil {
		return false
	}

	orphanKiller.text.Reset()
	_, _ = orphanKiller.text.ReadFrom(io.NewSectionReader(orphanKiller.status, 0, math.MaxInt64))
	status := orphanKiller.text.Bytes()

	// ShdPnd is the hexadecimal mask of the pending signals, and the state Z means that the process has exited.
	_, pending, _ := bytes.Cut(status, []byte("\nShdPnd:\t"))
	pending, _, _ = bytes.Cut(pending, []byte("\n"))
	return len(bytes.Trim(pending, "0")) > 0 || bytes.Contains(status, []byte("\nState:\tZ"))
}

// startOrphanKiller starts the shell, or leaves orphanKiller.pipe nil if it can't. The caller must hold
// orphanKiller.mu.
func startOrphanKiller() {
	theirs, ours, err := os.Pipe()
	if err != nil {
		return
	}
	defer theirs.Close()

	argv := []string{"sh", "-c", orphanKillerScript, "millrace-guard", markerEnvVar + "=" + workerMarkerPrefix() + "."}
	orphanKiller.process, err = os.StartProcess("/bin/sh", argv, &os.ProcAttr{
		Dir: "/", Env: []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin"}, Files: []*os.File{theirs, nil, nil},
		// Give the shell its own session, so that it survives a signal to the worker's process group.
		Sys: &syscall.SysProcAttr{Setsid: true},
	})
	if err != nil {
		ours.Close()
		return
	}

	orphanKiller.pipe = ours
	// Ignore the error. If there is no /proc, status stays nil.
	orphanKiller.status, _ = os.Open("/proc/" + strconv.Itoa(orphanKiller.process.Pid) + "/status")
}

func releaseOrphanKiller() {
	orphanKiller.mu.Lock()
	defer orphanKiller.mu.Unlock()
	orphanKiller.holders--
	if orphanKiller.holders > 0 || orphanKiller.pipe == nil {
		return
	}

	_, _ = orphanKiller.pipe.WriteString("end\n") // tell the shell to exit without killing anything
	orphanKiller.pipe.Close()
	_, _ = orphanKiller.process.Wait()
	orphanKiller.status.Close()
	orphanKiller.pipe = nil
	orphanKiller.process = nil
	orphanKiller.status = nil
}
