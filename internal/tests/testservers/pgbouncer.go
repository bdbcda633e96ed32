package testservers

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/millrace/millrace/internal/tests/harness"
)

// StartPgBouncer starts a connection pooler in transaction mode for a server from StartPostgres. Each database has one
// server connection, for the user postgres. The argument settings has more lines for the section [pgbouncer].
func StartPgBouncer(postgres *Server, settings string) (*Server, error) {
	program, err := exec.LookPath("pgbouncer")
	if err != nil {
		program, err = exec.LookPath("/usr/sbin/pgbouncer")
	}
	if err != nil {
		return nil, fmt.Errorf("PgBouncer: %w", ErrNotInstalled)
	}

	host, port, err := net.SplitHostPort(postgres.Address)
	if err != nil {
		return nil, err
	}

	ports, err := harness.FreePorts(1)
	if err != nil {
		return nil, err
	}

	folder, err := os.MkdirTemp("", "millrace-pgbouncer-")
	if err != nil {
		return nil, err
	}

	file := filepath.Join(folder, "pgbouncer.ini")
	text := fmt.Sprintf(`[databases]
* = host=%s port=%s user=postgres
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = %s
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 1
%s
`, host, port, ports[0], settings)

	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		return nil, err
	}
	s := &Server{Address: "127.0.0.1:" + ports[0], folder: folder, newCommand: func() *exec.Cmd {
		cmd := exec.Command(program, file)
		runAsPostgresUser(cmd, folder)
		return cmd
	}}
	return s, s.Start()
}
