package local

import "syscall"

// attributes shields a worker from Ctrl-C, which the pool handles, and kills the worker if the pool's process dies.
func attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}
}
