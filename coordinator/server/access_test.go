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
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// catJob returns a small job. It stays queued unless the test attaches a worker.
func catJob() *pb.JobSpec {
	return &pb.JobSpec{Source: &pb.Source{Range: &pb.IntegerRange{To: 1}}, Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}}}
}

// dialAs returns one connection for each name in roles. Each connection uses a new certificate with that name and
// its role.
func dialAs(t *testing.T, server *Server, dir string, roles map[string]identity.Role) map[string]*grpc.ClientConn {
	t.Helper()
	conns := make(map[string]*grpc.ClientConn)
	for name, role := range roles {
		files, err := identity.IssueCertificate(dir, name, []identity.Role{role}, nil, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		reloader, err := identity.OpenCertReloader(files)
		if err != nil {
			t.Fatal(err)
		}
		conns[name] = dial(t, server.Addr(), reloader.ClientCredentials(identity.Coordinator))
	}
	return conns
}

// startWithTLS starts a coordinator with TLS. It returns the coordinator and the folder of its CA.
func startWithTLS(t *testing.T, change func(*Config)) (*Server, string) {
	t.Helper()
	dir := t.TempDir()
	if err := identity.CreateCA(dir, 2*time.Hour); err != nil {
		t.Fatal(err)
	}
	c := loopbackConfig()
	var err error
	if c.TLS, err = identity.IssueCertificate(dir, "boss", []identity.Role{identity.Coordinator}, nil, time.Hour); err != nil {
		t.Fatal(err)
	}
	change(&c)
	s, _ := startServer(t, c)
	return s, dir
}

// recvError returns the error of opening a stream or of receiving its first message.
func recvError[T any](stream interface{ Recv() (T, error) }, err error) error {
	if err == nil {
		_, err = stream.Recv()
	}
	return err
}

// accessRights are what a user may do with a job, and with workers.
type accessRights struct{ read, change, operate bool }

// checkInspect calls Inspect for a catJob, as the web page does, and checks that the answer reflects the user's
// rights.
func checkInspect(t *testing.T, client *api.Client, id string, want accessRights) {
	t.Helper()
	answer, err := client.Inspect(testContext(t), &pb.InspectRequest{Jobs: []string{id}, JobLists: []*pb.ListJobsRequest{{Search: id}}})
	if err != nil {
		t.Fatal(err)
	}
	if got := (accessRights{answer.Jobs[0].Spec != nil, answer.Jobs[0].Changeable, answer.Overview.MayOperate}); got != want {
		t.Errorf("got the rights %+v, want %+v", got, want)
	}
	if title := answer.JobLists[0].Jobs[0].Title; (title != "") != want.read {
		t.Errorf("with the rights %+v, the list has the title %q", want, title)
	}
	found, err := client.Find(testContext(t), &pb.ListJobsRequest{Search: "cat"})
	if err != nil || (len(found) > 0) != (want.read || strings.Contains(id, "cat")) {
		t.Errorf("with the rights %+v, a search for the title finds %v, %v", want, found, err)
	}
	if a := answer.Overview.Attention; len(a) == 0 || !strings.Contains(a[0].Text, "certificate") {
		t.Errorf("got %v, want a warning of the certificate that lasts an hour", a)
	}
}

// A job belongs to its submitter. Other users can list it, and --access decides what else they may do.
func TestAccess_FlagControlsOtherUsersJobs(t *testing.T) {
	for _, access := range []coordinator.JobAccessPolicy{coordinator.AccessOwn, coordinator.AccessRead, coordinator.AccessAll} {
		s, dir := startWithTLS(t, func(c *Config) { c.Coordinator.JobAccess = access })
		ctx := testContext(t)
		conns := dialAs(t, s, dir, map[string]identity.Role{"anna": identity.Client, "ben": identity.Client, "olga": identity.Operator})
		anna := api.NewClient(conns["anna"])
		job, err := anna.Submit(ctx, catJob(), "daily")
		if err != nil {
			t.Fatal(err)
		}
		for user, conn := range conns {
			jobs, client := pb.NewJobServiceClient(conn), api.NewClient(conn)
			id := job.GetId()
			reads := map[string]func() error{
				"get":       func() error { _, err := client.Get(ctx, id); return err },
				"explain":   func() error { _, err := rpc.ExplainJob(ctx, client, id); return err },
				"watch":     func() error { return recvError(jobs.WatchJob(ctx, &pb.WatchJobRequest{Id: id})) },
				"get batch": func() error { _, err := rpc.GetBatch(ctx, client, &workpb.GetBatchRequest{Id: id}); return err },
				"letters":   func() error { return recvError(jobs.ReadDeadLetters(ctx, &pb.ReadDeadLettersRequest{Id: id})) },
				"read store": func() error {
					return recvError(workpb.NewStoreServiceClient(conn).ReadObject(ctx, &workpb.ReadObjectRequest{Name: "jobs/1/x"}))
				},
			}
			changes := map[string]func() error{
				"pause":  func() error { _, err := jobs.PauseJob(ctx, &pb.PauseJobRequest{Id: id}); return err },
				"resume": func() error { _, err := jobs.ResumeJob(ctx, &pb.ResumeJobRequest{Id: id}); return err },
				"update": func() error {
					_, err := client.Update(ctx, &pb.UpdateJobRequest{Id: id, Changes: &pb.JobSpec{Priority: -1}})
					return err
				},
				"remove":       func() error { _, err := jobs.RemoveJob(ctx, &pb.RemoveJobRequest{Id: id}); return err },
				"drop letters": func() error { _, err := jobs.DropDeadLetters(ctx, &pb.DropDeadLettersRequest{Id: id}); return err },
				"retry":        func() error { _, err := jobs.RetryJob(ctx, &pb.RetryJobRequest{Id: id}); return err },
				"start":        func() error { _, err := jobs.StartJob(ctx, &pb.StartJobRequest{Id: id}); return err },
				"append":       func() error { _, err := client.Producer(ctx, id, "p"); return err },
				"confirm":      func() error { return client.ConfirmUpTo(ctx, id, []byte("token")) },
				"replace":      func() error { _, err := client.Submit(ctx, catJob(), "", api.Replacing(id)); return err },
			}
			own := user != "ben"
			for action, call := range reads {
				checkAccess(t, access, user, action, call(), own || access != coordinator.AccessOwn)
			}
			for action, call := range changes {
				checkAccess(t, access, user, action, call(), own || access == coordinator.AccessAll)
			}
			checkInspect(t, client, id, accessRights{own || access != coordinator.AccessOwn, own || access == coordinator.AccessAll, user == "olga"})
			listed, err := client.List(ctx, 0)
			if err != nil || listed[len(listed)-1].GetId() != id || (listed[len(listed)-1].GetStats() != nil) != (own || access != coordinator.AccessOwn) {
				t.Errorf("%s: %s lists %v, %v", access, user, listed, err)
			}
		}
		for _, user := range []string{"anna", "olga"} {
			_, err := api.NewClient(conns[user]).Update(ctx, &pb.UpdateJobRequest{Id: job.GetId(), Changes: &pb.JobSpec{Priority: 1}})
			checkAccess(t, access, user, "raise the priority", err, user == "olga")
		}
		bensJob, err := api.NewClient(conns["ben"]).Submit(ctx, catJob(), "daily")
		if err != nil || bensJob.GetId() == job.GetId() {
			t.Errorf("%s: ben submits with anna's key: got %v, %v, want a new job", access, bensJob, err)
		}
		if _, err := api.NewClient(conns["ben"]).Cancel(ctx, job.GetId(), ""); (err == nil) != (access == coordinator.AccessAll) {
			t.Errorf("%s: ben cancels anna's job: %v", access, err)
		}
	}
}

func TestAccess_KeyIsVisibleOnlyWithItsJob(t *testing.T) {
	for _, access := range []coordinator.JobAccessPolicy{coordinator.AccessOwn, coordinator.AccessRead} {
		s, dir := startWithTLS(t, func(c *Config) { c.Coordinator.JobAccess = access })
		ctx := testContext(t)
		conns := dialAs(t, s, dir, map[string]identity.Role{"anna": identity.Client, "ben": identity.Client, "olga": identity.Operator})
		must.Get(api.NewClient(conns["anna"]).Submit(ctx, catJob(), "daily"))

		for user, conn := range conns {
			client := api.NewClient(conn)
			isOwner, mayView := user == "anna", user != "ben" || access == coordinator.AccessRead
			if _, err := client.GetByKey(ctx, "daily", "anna"); (err == nil) != isOwner || !isOwner && api.CodeOf(err) != api.NotFound {
				t.Errorf("%s: %s looks up anna's key: %v", access, user, err)
			}
			if key := must.Get(client.List(ctx, 0))[0].GetKey(); (key == "daily") != mayView {
				t.Errorf("%s: %s lists the key %q", access, user, key)
			}
			for named, wantMatch := range map[string]bool{"": isOwner, "anna": mayView} {
				if page := must.Get(client.Page(ctx, &pb.ListJobsRequest{KeyPrefix: "d", User: named})); (page.GetMatching() == 1) != wantMatch {
					t.Errorf("%s: %s filters by a prefix and the user %q: got %v", access, user, named, page)
				}
			}
		}
	}
}

func checkAccess(t *testing.T, access coordinator.JobAccessPolicy, user, action string, err error, may bool) {
	t.Helper()
	if forbidden := err != nil && api.CodeOf(err) == api.Forbidden; forbidden == may {
		t.Errorf("--access %s: %s calls %q on anna's job: got %v, want allowed %v", access, user, action, err, may)
	}
}

// logBuffer collects a log. It is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logBuffer) countLinesWith(words ...string) int {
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

// The audit log has the caller, subject and origin of each change, including refused changes.
func TestAudit_LogsAcceptedAndRejectedChanges(t *testing.T) {
	log := &logBuffer{}
	s, dir := startWithTLS(t, func(c *Config) { c.Logger = slog.New(slog.NewTextHandler(log, nil)) })
	ctx := testContext(t)
	conns := dialAs(t, s, dir, map[string]identity.Role{"anna": identity.Client, "ben": identity.Client, "olga": identity.Operator})
	job, err := api.NewClient(conns["anna"]).Submit(ctx, catJob(), "")
	if err != nil {
		t.Fatal(err)
	}
	calls := []error{
		discardValue(api.NewClient(conns["anna"]).Update(ctx, &pb.UpdateJobRequest{Id: job.GetId(), Changes: &pb.JobSpec{Priority: -1}})),
		discardValue(api.NewClient(conns["ben"]).Cancel(ctx, job.GetId(), "")),
		discardValue(api.NewClient(conns["olga"]).Cancel(ctx, job.GetId(), "")),
		discardValue(api.NewClient(conns["olga"]).Cordon(ctx, &pb.WorkerSelector{Names: []string{"w7"}})),
		discardValue(api.NewClient(conns["anna"]).Get(ctx, job.GetId())),
	}
	t.Log(calls)
	for _, want := range [][]string{
		{"msg=audit who=anna call=SubmitJob what=" + job.GetId(), "from=127.0.0.1:", "result=OK"},
		{`msg=audit who=anna call=UpdateJob what="` + job.GetId() + ` priority"`, "result=OK"},
		{"msg=audit who=ben call=CancelJob what=" + job.GetId(), "result=FORBIDDEN"},
		{"msg=audit who=olga call=CancelJob what=" + job.GetId(), "result=OK"},
		{"msg=audit who=olga call=CordonWorkers what=w7", "result=NOT_FOUND"},
	} {
		if n := log.countLinesWith(want...); n != 1 {
			t.Errorf("got %d lines with %q, want 1", n, want)
		}
	}
	if n := log.countLinesWith("msg=audit"); n != 5 {
		t.Errorf("got %d audit lines, want 5", n)
	}
}

func discardValue[T any](_ T, err error) error { return err }

func TestOverload_SubmissionFloodDoesNotBlockOtherClients(t *testing.T) {
	s, dir := startWithTLS(t, func(c *Config) { c.Coordinator.MaxMemoryBytes = 256 << 20 })
	ctx := testContext(t)
	conns := dialAs(t, s, dir, map[string]identity.Role{"mallory": identity.Client, "anna": identity.Client})
	var flood sync.WaitGroup
	flooding, stop := context.WithCancel(ctx)
	heavy := catJob()
	heavy.Name = strings.Repeat("x", 8<<20)
	for range 20 {
		flood.Go(func() {
			for flooding.Err() == nil {
				_, err := api.NewClient(conns["mallory"]).Submit(flooding, heavy, "")
				if err == nil || api.CodeOf(err) == api.Internal {
					t.Errorf("a name of 8 MiB: got %v, want an error other than Internal", err)
				}
			}
		})
	}
	for range 20 {
		if _, err := api.NewClient(conns["anna"]).Submit(ctx, catJob(), ""); err != nil {
			t.Error(err)
		}
	}
	stop()
	flood.Wait()
}

// A coordinator's certificate must be allowed to call DescribeCoordinator. A leader uses that call to ask how much
// of the log its standby has read.
func TestRoles_CoordinatorMayQueryStatusOfPeer(t *testing.T) {
	s, dir := startWithTLS(t, func(*Config) {})
	peer := api.NewClient(dialAs(t, s, dir, map[string]identity.Role{"peer": identity.Coordinator})["peer"])
	if _, err := peer.DescribeCoordinator(testContext(t)); err != nil {
		t.Error(err)
	}
}

func TestRoles_OnlyOperatorsReportPools(t *testing.T) {
	s, dir := startWithTLS(t, func(*Config) {})
	for name, conn := range dialAs(t, s, dir, map[string]identity.Role{"anna": identity.Client, "w1": identity.Worker, "olga": identity.Operator}) {
		_, err := api.NewClient(conn).ReportPool(testContext(t), &pb.ReportPoolRequest{Pool: &pb.Pool{Name: "p", Max: 1}})
		if (err == nil) != (name == "olga") {
			t.Errorf("%s reports a pool: %v", name, err)
		}
	}
}

func TestRoles_OnlyOperatorsScalePools(t *testing.T) {
	log := &logBuffer{}
	s, dir := startWithTLS(t, func(c *Config) { c.Logger = slog.New(slog.NewTextHandler(log, nil)) })
	ctx := testContext(t)
	conns := dialAs(t, s, dir, map[string]identity.Role{"anna": identity.Client, "w1": identity.Worker, "olga": identity.Operator})
	if _, err := api.NewClient(conns["olga"]).ReportPool(ctx, &pb.ReportPoolRequest{Pool: &pb.Pool{Name: "p", Max: 1, Capacity: 9}}); err != nil {
		t.Fatal(err)
	}
	for name, conn := range conns {
		_, err := pb.NewFleetServiceClient(conn).ScalePool(ctx, &pb.ScalePoolRequest{Max: new(uint32(6))})
		if (err == nil) != (name == "olga") {
			t.Errorf("%s scales a pool: %v", name, err)
		}
	}
	if n := log.countLinesWith(`msg=audit who=olga call=ScalePool what="p min=0 max=6"`, "result=OK"); n != 1 {
		t.Errorf("got %d audit lines, want 1", n)
	}
}
