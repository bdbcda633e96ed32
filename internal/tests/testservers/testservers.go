// Package testservers starts real Kafka, PostgreSQL, PgBouncer, Redis and Iceberg servers on loopback, for tests and
// benchmarks. They can be killed and restarted.
package testservers

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/tests/harness"
)

// ErrNotInstalled means that a server's program is not installed. scripts/servers installs Kafka and Iceberg.
var ErrNotInstalled = errors.New("it is not installed")

// Server is a running process with a folder of its own.
type Server struct {
	// Address is the server's host:port.
	Address string

	controllerAddress string // of Kafka's controller

	folder     string
	newCommand func() *exec.Cmd
	process    *exec.Cmd
	exited     chan struct{} // closed when the process has exited
}

// startTimeout is how long a server may take to listen. After a kill it first recovers its data.
const startTimeout = 5 * time.Minute

// Start starts the server, or restarts it with its data. It retries if the process exits, because children
// of the previous process may still be running.
func (s *Server) Start() error {
	if err := s.startProcess(); err != nil {
		return err
	}
	for deadline := time.Now().Add(startTimeout); ; {
		conn, err := net.DialTimeout("tcp", s.Address, time.Second)
		if err == nil {
			return conn.Close()
		}
		if time.Now().After(deadline) {
			output, _ := os.ReadFile(filepath.Join(s.folder, "log"))
			return errors.Join(fmt.Errorf("the server does not listen at %s: %s", s.Address, output), s.Kill())
		}
		select {
		case <-s.exited:
			err = s.startProcess()
		case <-time.After(50 * time.Millisecond):
			err = nil
		}
		if err != nil {
			return err
		}
	}
}

func (s *Server) startProcess() error {
	out, err := os.OpenFile(filepath.Join(s.folder, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer out.Close()

	process := s.newCommand()
	ended := make(chan struct{})
	process.Stdout = out
	process.Stderr = out
	if err := process.Start(); err != nil {
		return err
	}

	s.process = process
	s.exited = ended
	go func() {
		defer close(ended)
		process.Wait() //nolint:errcheck // the error only reports the kill
	}()
	return nil
}

// Signal sends a signal to the server.
func (s *Server) Signal(signal os.Signal) error { return s.process.Process.Signal(signal) }

// Kill kills the server.
func (s *Server) Kill() error {
	err := s.process.Process.Kill()
	<-s.exited
	if errors.Is(err, os.ErrProcessDone) {
		return nil
	}
	return err
}

// Close kills the server and removes its data.
func (s *Server) Close() error { return errors.Join(s.Kill(), os.RemoveAll(s.folder)) }

// StartKafka starts a broker without topics. New topics have four partitions by default.
func StartKafka() (*Server, error) {
	return startKafkaWithSettings(func(string) (listeners, settings string, err error) { return "", "", nil })
}

// StartKafkaPair starts a cluster of the brokers 1 and 2. It survives the loss of the second, because only the first
// is a controller.
func StartKafkaPair() (first, second *Server, err error) {
	const shared = "transaction.state.log.replication.factor=2\n"
	first, err = startKafkaWithSettings(func(string) (listeners, settings string, err error) { return "", shared, nil })
	if err != nil {
		return nil, nil, err
	}

	own := "process.roles=broker\nnode.id=2\nlisteners=PLAINTEXT://BROKER\ncontroller.quorum.voters=1@" + first.controllerAddress + "\n"
	second, err = startKafkaWithSettings(func(string) (listeners, settings string, err error) { return "", shared + own, nil })
	if err != nil {
		return nil, nil, errors.Join(err, first.Close())
	}
	return first, second, nil
}

// startKafkaWithSettings starts a broker. It calls the function more with the broker's folder, to get additional
// listeners, and settings that override the usual ones. Each listener must be preceded by a comma.
func startKafkaWithSettings(more func(folder string) (listeners, settings string, err error)) (*Server, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return nil, err
	}

	libraries := filepath.Join(cache, "millrace", "servers", "kafka")
	java, err := exec.LookPath("java")
	if _, missing := os.Stat(libraries); err != nil || missing != nil {
		return nil, fmt.Errorf("the Kafka broker: %w (run scripts/servers)", ErrNotInstalled)
	}

	ports, err := harness.FreePorts(2)
	if err != nil {
		return nil, err
	}

	folder, err := os.MkdirTemp("", "millrace-kafka-")
	if err != nil {
		return nil, err
	}

	listeners, moreSettings, err := more(folder)
	if err != nil {
		return nil, err
	}

	settings := filepath.Join(folder, "server.properties")
	text := strings.NewReplacer("BROKER", "127.0.0.1:"+ports[0]+listeners, "QUORUM", "127.0.0.1:"+ports[1], "FOLDER", folder).Replace(`process.roles=broker,controller
node.id=1
controller.quorum.voters=1@QUORUM
listeners=PLAINTEXT://BROKER,CONTROLLER://QUORUM
advertised.listeners=PLAINTEXT://BROKER
controller.listener.names=CONTROLLER
inter.broker.listener.name=PLAINTEXT
log.dirs=FOLDER/data
num.partitions=4
log.cleaner.backoff.ms=500
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.num.partitions=1
transaction.state.log.min.isr=1
group.initial.rebalance.delay.ms=0
` + moreSettings)

	if err := os.WriteFile(settings, []byte(text), 0o644); err != nil {
		return nil, err
	}
	run := func(class string, args ...string) *exec.Cmd {
		return exec.Command(java, append([]string{"-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", libraries + "/*", class}, args...)...)
	}
	if output, err := run("kafka.tools.StorageTool", "format", "-t", "bWlsbHJhY2VtaWxscmFjZQ", "-c", settings).CombinedOutput(); err != nil {
		return nil, fmt.Errorf("format Kafka's folder: %w: %s", err, output)
	}
	s := &Server{Address: "127.0.0.1:" + ports[0], folder: folder, newCommand: func() *exec.Cmd { return run("kafka.Kafka", settings) }}
	s.controllerAddress = "127.0.0.1:" + ports[1]
	return s, s.Start()
}

// StartPostgres starts a server with the user postgres, who needs no password.
func StartPostgres() (*Server, error) {
	programs, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
	if path, err := exec.LookPath("initdb"); err == nil {
		programs = append(programs, filepath.Dir(path))
	}
	if len(programs) == 0 {
		return nil, fmt.Errorf("PostgreSQL: %w", ErrNotInstalled)
	}

	ports, err := harness.FreePorts(1)
	if err != nil {
		return nil, err
	}

	folder, err := os.MkdirTemp("", "millrace-postgres-")
	if err != nil {
		return nil, err
	}

	data := filepath.Join(folder, "data")
	run := func(program string, args ...string) *exec.Cmd {
		cmd := exec.Command(filepath.Join(programs[len(programs)-1], program), args...)
		cmd.Dir = folder
		runAsPostgresUser(cmd, folder)
		return cmd
	}
	if output, err := run("initdb", "-D", data, "-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("create the database: %w: %s", err, output)
	}

	const logins = "host all postgres all trust\nhost all all all scram-sha-256\n" // other users need a password
	if err := os.WriteFile(filepath.Join(data, "pg_hba.conf"), []byte(logins), 0o600); err != nil {
		return nil, err
	}

	s := &Server{Address: "127.0.0.1:" + ports[0], folder: folder, newCommand: func() *exec.Cmd {
		return run("postgres", "-D", data, "-p", ports[0], "-h", "127.0.0.1", "-k", folder)
	}}
	if err := s.Start(); err != nil {
		return s, err
	}

	// Wait until the server is ready. It accepts connections before that.
	for {
		const starting = "57P03"
		conn, err := pgconn.Connect(context.Background(), "postgres://postgres@"+s.Address+"/postgres?sslmode=disable")
		if err == nil {
			return s, conn.Close(context.Background())
		}
		if refusal, is := errors.AsType[*pgconn.PgError](err); !is || refusal.Code != starting {
			return nil, errors.Join(err, s.Close())
		}
	}
}
