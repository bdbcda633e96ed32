package command

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/prometheus/procfs"
)

// This file lists and terminates a program's descendants, using /proc. No single method finds them all, so it combines
// three: the program's process group, the marker in their environment (see markerEnvVar), and the orphans that the init
// process of the program's sandbox has adopted.

// terminate sends SIGTERM to a program and its descendants. The returned function reports whether any of them is
// still running.
func (p *process) terminate() (running func() bool) {
	p.signalGroup(syscall.SIGTERM)

	// Signal the descendants in other groups individually.
	left := p.descendantPIDs()
	for _, pid := range left {
		if group := processGroupID(pid); group != p.pid && group != 0 {
			_ = syscall.Kill(pid, syscall.SIGTERM)
		}
	}

	return func() bool {
		left = slices.DeleteFunc(left, func(pid int) bool { return processGroupID(pid) == 0 })
		if len(left) == 0 {
			left = p.descendantPIDs() // search again, because the exited processes may have started others
		}
		return len(left) > 0
	}
}

// groupMemberPIDs lists the running processes in the program's group.
func (p *process) groupMemberPIDs() []int {
	if !p.signalGroup(0) {
		return nil
	}
	return slices.DeleteFunc(append(listPIDsAfter(p.pid, newestPID()), p.pid), func(pid int) bool { return processGroupID(pid) != p.pid })
}

// sandboxOrphanPIDs lists the running processes that a sandbox's init process has adopted.
func (p *process) sandboxOrphanPIDs() []int {
	init := p.sandboxInstance.InitPID()
	if init == 0 {
		return nil
	}
	hasOtherParent := func(pid int) bool { return runningProcessStat(pid).PPID != init }
	return slices.DeleteFunc(listPIDsAfter(p.pid, newestPID()), hasOtherParent)
}

// descendantPIDs lists the running processes that are in the program's group, have its marker, or are orphans in its
// sandbox. The list may contain duplicates.
func (p *process) descendantPIDs() []int {
	found, _ := filterPIDsByMarker(listPIDsAfter(p.pid, newestPID()), p.envMarker+"\x00")
	return slices.Concat(found, p.groupMemberPIDs(), p.sandboxOrphanPIDs())
}

// MayHaveChildren reports whether the program may have running descendants, not counting the sandbox's own processes.
func (p *process) MayHaveChildren() bool {
	pids := slices.DeleteFunc(p.descendantPIDs(), func(pid int) bool { return lastProcessName([]int{pid}) == "" })
	return len(slices.Compact(pids)) > 1
}

// outputWriterPIDs lists the program's descendants that have its standard output, its standard error or {out} open.
func (p *process) outputWriterPIDs() []int {
	var pipes []string
	for _, pipe := range []*os.File{p.stdout.File, p.stderr} {
		if info, err := pipe.Stat(); err == nil {
			pipes = append(pipes, fmt.Sprintf("pipe:[%d]", info.Sys().(*syscall.Stat_t).Ino))
		}
	}

	return slices.DeleteFunc(p.descendantPIDs(), func(pid int) bool {
		links, _ := filepath.Glob("/proc/" + strconv.Itoa(pid) + "/fd/*")
		return !slices.ContainsFunc(links, func(link string) bool {
			target, _ := os.Readlink(link)
			// Match only the folder's base name, because its parents may be symbolic links.
			isOut := p.outFolder != "" && strings.Contains(target, "/"+filepath.Base(p.outFolder)+"/")
			return isOut || slices.Contains(pipes, target)
		})
	})
}

// lastProcessName returns the name of the last listed process that is not a sandbox's init process, or "" if there is
// none.
func lastProcessName(pids []int) string {
	for _, pid := range slices.Backward(pids) {
		text, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/comm")
		if name := strings.TrimSpace(string(text)); name != "" && name != "bwrap" {
			return strings.ToValidUTF8(name, "?")
		}
	}
	return ""
}

// processGroupID returns the process group ID of a process, or 0 if the process has ended.
func processGroupID(pid int) int { return runningProcessStat(pid).PGRP }

// runningProcessStat returns the contents of /proc/PID/stat, or the zero value if the process has ended.
func runningProcessStat(pid int) procfs.ProcStat {
	process, err := procfs.NewProc(pid)
	if err != nil {
		return procfs.ProcStat{}
	}
	stat, _ := process.Stat()
	if strings.ContainsAny(stat.State, "ZXx") { // a zombie, or dead
		return procfs.ProcStat{}
	}
	return stat
}
