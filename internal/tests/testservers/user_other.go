//go:build !unix

package testservers

import "os/exec"

func asPostgres(*exec.Cmd, string) {}
