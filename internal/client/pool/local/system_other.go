//go:build !linux

package local

import "syscall"

// workerProcAttr shields a worker from Ctrl-C, which the pool handles. If the pool's process dies, the worker stays
// until its --idle-exit.
func workerProcAttr() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setsid: true} }
