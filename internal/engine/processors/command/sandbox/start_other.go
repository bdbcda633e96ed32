//go:build !linux

package sandbox

import "syscall"

// processAttributes returns the attributes that start a program in its own process group.
func (*Instance) processAttributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
