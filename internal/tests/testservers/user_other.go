//go:build !unix

package testservers

import "os/exec"

func runAsPostgresUser(*exec.Cmd, string) {}
