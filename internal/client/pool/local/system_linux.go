package local

import "syscall"

// workerProcAttr shields a worker from Ctrl-C, which the pool handles, and kills the worker if the pool's process dies.
func workerProcAttr() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}
}
