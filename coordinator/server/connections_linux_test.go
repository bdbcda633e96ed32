package server

import (
	"log/slog"
	"net"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/identity"
)

func TestConnectionLimit_IdleHandshakesDoNotBlockClients(t *testing.T) {
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: 512, Max: files.Max}); err != nil {
		t.Fatal(err)
	}
	defer syscall.Setrlimit(syscall.RLIMIT_NOFILE, &files)
	log := logFilter{"too many open handshakes", make(chan string, 100)}
	s, dir := startWithTLS(t, func(c *Config) { c.Logger = slog.New(slog.NewTextHandler(log, nil)) })
	ann := dialAs(t, s, dir, map[string]identity.Role{"ann": identity.Client})["ann"]
	// Both ends of each connection are in this process, so the loop could use 600 file descriptors.
	for range 300 {
		idle, err := net.Dial("tcp", s.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer idle.Close()
	}
	if _, err := api.NewClient(ann).List(testContext(t), 0); err != nil {
		t.Error(err)
	}
	if len(log.lines) != 1 {
		t.Errorf("got %d warnings, want 1", len(log.lines))
	}
}

func TestConnectionLimit_AppliesPerCertificate(t *testing.T) {
	const limit = 128
	s, dir := startWithTLS(t, func(c *Config) { c.Coordinator.MaxMemoryBytes = limit * memoryBytesPerConnection })
	files, err := identity.IssueCertificate(dir, "ben", []identity.Role{identity.Client}, nil, time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	reloader, err := identity.OpenCertReloader(files)
	if err != nil {
		t.Fatal(err)
	}
	ctx := testContext(t)
	connect := func() *grpc.ClientConn { return dial(t, s.Addr(), reloader.ClientCredentials(identity.Coordinator)) }
	works := func(conn *grpc.ClientConn) bool {
		_, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
		if err != nil {
			conn.Close() // close the client, so that it doesn't reconnect
		}
		return err == nil
	}
	var last *grpc.ClientConn
	for i := range limit {
		if last = connect(); !works(last) {
			t.Fatalf("connection %d fails", i)
		}
	}
	if works(connect()) {
		t.Error("a connection over the limit works")
	}
	if !works(dialAs(t, s, dir, map[string]identity.Role{"ann": identity.Client})["ann"]) {
		t.Error("another client is locked out")
	}
	last.Close()
	for !works(connect()) {
		if ctx.Err() != nil {
			t.Fatal("a closed connection still counts")
		}
	}
}
