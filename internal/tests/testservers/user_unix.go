//go:build unix

package testservers

import (
	"os"
	"os/exec"
	"os/user"
	"strconv"
	"syscall"
)

// runAsPostgresUser makes a command run as the user postgres if this process runs as root. PostgreSQL and PgBouncer
// refuse to run as root.
func runAsPostgresUser(cmd *exec.Cmd, folder string) {
	known, err := user.Lookup("postgres")
	if os.Getuid() != 0 || err != nil {
		return
	}
	uid, _ := strconv.Atoi(known.Uid)
	gid, _ := strconv.Atoi(known.Gid)
	if os.Chown(folder, uid, gid) == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}}
	}
}
