package server

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/identity"
)

// waits is a job that no worker is there for.
func waits() *pb.JobSpec {
	return &pb.JobSpec{Source: &pb.Source{Range: &pb.IntegerRange{To: 1}}, Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}}}
}

// people are clients with certificates of their own.
func people(t *testing.T, server *Server, dir string, roles map[string]identity.Role) map[string]*grpc.ClientConn {
	t.Helper()
	conns := make(map[string]*grpc.ClientConn)
	for name, role := range roles {
		files, err := identity.Issue(dir, name, []identity.Role{role}, nil, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		keeper, err := identity.Open(files)
		if err != nil {
			t.Fatal(err)
		}
		conns[name] = dial(t, server.Addr(), keeper.ClientCredentials(identity.Coordinator))
	}
	return conns
}

// secured is a coordinator with certificates, and the folder of their authority.
func secured(t *testing.T, change func(*Config)) (*Server, string) {
	t.Helper()
	dir := t.TempDir()
	if err := identity.MakeCA(dir, 2*time.Hour); err != nil {
		t.Fatal(err)
	}
	c := loopback()
	var err error
	if c.TLS, err = identity.Issue(dir, "boss", []identity.Role{identity.Coordinator}, nil, time.Hour); err != nil {
		t.Fatal(err)
	}
	change(&c)
	s, _ := start(t, c)
	return s, dir
}

// received is the first message of a stream.
func received[T any](stream interface{ Recv() (T, error) }, err error) error {
	if err == nil {
		_, err = stream.Recv()
	}
	return err
}

// Jobs belong to who submitted them: others see that they are there, and may do with them
// what the operator's policy says.
func TestJobsBelongToSomebody(t *testing.T) {
	for _, access := range []coordinator.Access{coordinator.AccessOwn, coordinator.AccessRead, coordinator.AccessAll} {
		s, dir := secured(t, func(c *Config) { c.Coordinator.Access = access })
		ctx := within(t)
		conns := people(t, s, dir, map[string]identity.Role{"anna": identity.Client, "ben": identity.Client, "olga": identity.Operator})
		anna := api.NewClient(conns["anna"])
		job, err := anna.Submit(ctx, waits(), "daily")
		if err != nil {
			t.Fatal(err)
		}
		for who, conn := range conns {
			of, client := pb.NewJobServiceClient(conn), api.NewClient(conn)
			id := job.GetId()
			looks := map[string]func() error{
				"get":       func() error { _, err := client.Get(ctx, id); return err },
				"explain":   func() error { _, err := client.Explain(ctx, id); return err },
				"watch":     func() error { return received(of.WatchJob(ctx, &pb.WatchJobRequest{Id: id})) },
				"get batch": func() error { _, err := of.GetBatch(ctx, &pb.GetBatchRequest{Id: id}); return err },
				"letters":   func() error { return received(of.ReadDeadLetters(ctx, &pb.ReadDeadLettersRequest{Id: id})) },
				"read store": func() error {
					return received(pb.NewStoreServiceClient(conn).ReadObject(ctx, &pb.ReadObjectRequest{Name: "jobs/1/x"}))
				},
			}
			changes := map[string]func() error{
				"pause":        func() error { _, err := of.PauseJob(ctx, &pb.PauseJobRequest{Id: id}); return err },
				"resume":       func() error { _, err := of.ResumeJob(ctx, &pb.ResumeJobRequest{Id: id}); return err },
				"remove":       func() error { _, err := of.RemoveJob(ctx, &pb.RemoveJobRequest{Id: id}); return err },
				"drop letters": func() error { _, err := of.DropDeadLetters(ctx, &pb.DropDeadLettersRequest{Id: id}); return err },
				"retry":        func() error { _, err := of.RetryJob(ctx, &pb.RetryJobRequest{Id: id}); return err },
				"start":        func() error { _, err := of.StartJob(ctx, &pb.StartJobRequest{Id: id}); return err },
				"replace":      func() error { _, err := client.Submit(ctx, waits(), "", api.Replacing(id)); return err },
			}
			own := who != "ben"
			for what, call := range looks {
				allowed(t, access, who, what, call(), own || access != coordinator.AccessOwn)
			}
			for what, call := range changes {
				allowed(t, access, who, what, call(), own || access == coordinator.AccessAll)
			}
			listed, err := client.List(ctx, 0)
			if err != nil || listed[len(listed)-1].GetId() != id || (listed[len(listed)-1].GetStats() != nil) != (own || access != coordinator.AccessOwn) {
				t.Errorf("%s: %s lists %v, %v", access, who, listed, err)
			}
		}
		mine, err := api.NewClient(conns["ben"]).Submit(ctx, waits(), "daily")
		if err != nil || mine.GetId() == job.GetId() {
			t.Errorf("%s: a key of anna's is ben's, too: %v, %v", access, mine, err)
		}
		if _, err := api.NewClient(conns["ben"]).Cancel(ctx, job.GetId(), ""); (err == nil) != (access == coordinator.AccessAll) {
			t.Errorf("%s: ben cancels anna's job: %v", access, err)
		}
	}
}

func allowed(t *testing.T, access coordinator.Access, who, what string, err error, may bool) {
	t.Helper()
	if refused := err != nil && api.CodeOf(err) == api.Forbidden; refused == may {
		t.Errorf("--access %s: %s, who wants to %s anna's job, gets %v", access, who, what, err)
	}
}

// lines is a log that several write to.
type lines struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *lines) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *lines) find(words ...string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	found := 0
next:
	for line := range strings.Lines(l.text.String()) {
		for _, word := range words {
			if !strings.Contains(line, word) {
				continue next
			}
		}
		found++
	}
	return found
}

// Whatever changes something is written down, with who, what and from where; so is who was
// refused.
func TestChangesAreWrittenDown(t *testing.T) {
	log := &lines{}
	s, dir := secured(t, func(c *Config) { c.Logger = slog.New(slog.NewTextHandler(log, nil)) })
	ctx := within(t)
	conns := people(t, s, dir, map[string]identity.Role{"anna": identity.Client, "ben": identity.Client, "olga": identity.Operator})
	job, err := api.NewClient(conns["anna"]).Submit(ctx, waits(), "")
	if err != nil {
		t.Fatal(err)
	}
	calls := []error{
		second(api.NewClient(conns["ben"]).Cancel(ctx, job.GetId(), "")),
		second(api.NewClient(conns["olga"]).Cancel(ctx, job.GetId(), "")),
		second(api.NewClient(conns["olga"]).Cordon(ctx, &pb.WorkerSelector{Names: []string{"w7"}})),
		second(api.NewClient(conns["anna"]).Get(ctx, job.GetId())),
	}
	t.Log(calls)
	for _, want := range [][]string{
		{"msg=audit who=anna call=SubmitJob what=" + job.GetId(), "from=127.0.0.1:", "result=OK"},
		{"msg=audit who=ben call=CancelJob what=" + job.GetId(), "result=FORBIDDEN"},
		{"msg=audit who=olga call=CancelJob what=" + job.GetId(), "result=OK"},
		{"msg=audit who=olga call=CordonWorkers what=w7", "result=NOT_FOUND"},
	} {
		if n := log.find(want...); n != 1 {
			t.Errorf("%d lines say %q", n, want)
		}
	}
	if n := log.find("msg=audit"); n != 4 {
		t.Errorf("%d lines tell of 4 changes", n)
	}
}

func second[T any](_ T, err error) error { return err }

// Who sends what he can holds up nobody else, and is told when to come back.
func TestFloodOfRequests(t *testing.T) {
	s, dir := secured(t, func(c *Config) { c.Coordinator.MaxMemory = 256 << 20 })
	ctx := within(t)
	conns := people(t, s, dir, map[string]identity.Role{"mallory": identity.Client, "anna": identity.Client})
	var flood sync.WaitGroup
	flooding, stop := context.WithCancel(ctx)
	heavy := waits()
	heavy.Name = strings.Repeat("x", 8<<20)
	for range 20 {
		flood.Go(func() {
			for flooding.Err() == nil {
				_, err := api.NewClient(conns["mallory"]).Submit(flooding, heavy, "")
				if err == nil || api.CodeOf(err) == api.Internal {
					t.Errorf("a name of 8 MiB gets %v", err)
				}
			}
		})
	}
	for range 20 {
		if _, err := api.NewClient(conns["anna"]).Submit(ctx, waits(), ""); err != nil {
			t.Error(err)
		}
	}
	stop()
	flood.Wait()
}
