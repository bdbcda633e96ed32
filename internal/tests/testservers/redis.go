package testservers

import (
	"fmt"
	"os"
	"os/exec"

	"github.com/millrace/millrace/internal/tests/harness"
)

// StartRedis starts an empty, durable server, which syncs its append-only file before it acknowledges a write.
func StartRedis() (*Server, error) {
	program, err := exec.LookPath("redis-server")
	if err != nil {
		return nil, fmt.Errorf("redis-server: %w", ErrNotInstalled)
	}

	ports, err := harness.FreePorts(1)
	if err != nil {
		return nil, err
	}

	folder, err := os.MkdirTemp("", "millrace-redis-")
	if err != nil {
		return nil, err
	}

	s := &Server{Address: "127.0.0.1:" + ports[0], folder: folder, newCommand: func() *exec.Cmd {
		return exec.Command(program, "--bind", "127.0.0.1", "--port", ports[0], "--dir", folder,
			"--appendonly", "yes", "--appendfsync", "always", "--save", "")
	}}
	return s, s.Start()
}
