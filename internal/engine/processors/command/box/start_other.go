//go:build !linux

package box

import "syscall"

// processAttributes returns the attributes that start a program in its own process group.
func (*Cell) processAttributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
