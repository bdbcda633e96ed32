package server

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/storage/store/storeurl"
)

func writeKeyFile(t *testing.T, key string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "lease.key")
	noError(t, os.WriteFile(path, []byte(key), 0o600))
	return path
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestStartup_TLSRequiresLeaseKey(t *testing.T) {
	c := loopbackConfig()
	c.TLS = issueRoleCertificates(t)(identity.Coordinator)
	if _, err := New(c); err == nil || !strings.Contains(err.Error(), "millrace admin certs") || !strings.Contains(err.Error(), "--lease-key-file") {
		t.Errorf("got %v, want an error that names millrace admin certs and --lease-key-file", err)
	}
}

// useLongLeases makes leases so long that they don't expire during a test, even without heartbeats.
func useLongLeases(c *Config) {
	c.Coordinator.LeaseDuration, c.Coordinator.HeartbeatInterval = 10*testTimeout, testTimeout
}

func TestWorkerAccess_NameIsBoundToOneCertificate(t *testing.T) {
	c, ctx := loopbackConfig(), testContext(t)
	c.TLS, c.StoreURL = issueRoleCertificates(t)(identity.Coordinator), t.TempDir()
	useLongLeases(&c)
	s, stop := startServer(t, c)
	as := func(name string, role identity.Role) *grpc.ClientConn {
		return dialAs(t, s, filepath.Dir(c.TLS.CA), map[string]identity.Role{name: role})[name]
	}
	refused := func(thief string) {
		t.Helper()
		conn := as(thief, identity.Worker)
		_, _, err := attach(ctx, conn, "w1")
		// Retry on NotLeader, because the health check passes a moment before the coordinator accepts calls.
		for err != nil && api.CodeOf(err) == api.NotLeader {
			_, _, err = attach(ctx, conn, "w1")
		}
		if err == nil || !strings.Contains(err.Error(), "the certificate of honest") {
			t.Errorf("%s attaches as w1: %v", thief, err)
		}
	}
	_, _, err := attach(ctx, as("honest", identity.Worker), "w1")
	noError(t, err)
	refused("thief")
	// Submit a job only to make all earlier facts durable.
	_, err = api.NewClient(as("anna", identity.Client)).Submit(ctx, catJob(), "")
	noError(t, err)
	stop()
	s, _ = startServer(t, c)
	health, err := healthpb.NewHealthClient(as("ben", identity.Client)).Watch(ctx, &healthpb.HealthCheckRequest{Service: pb.JobService_ServiceDesc.ServiceName})
	noError(t, err)
	for leads := false; !leads; {
		status, err := health.Recv()
		noError(t, err)
		leads = status.GetStatus() == healthpb.HealthCheckResponse_SERVING
	}
	refused("thief-after-a-restart")
}

type workerStream = grpc.BidiStreamingClient[workpb.SessionRequest, workpb.SessionResponse]

// nextLease reports outcomes, and waits for one more lease.
func nextLease(t *testing.T, s workerStream, outcomes ...*workpb.Outcome) *workpb.LeaseProof {
	t.Helper()
	noError(t, s.Send(&workpb.SessionRequest{Outcomes: outcomes, Credit: &workpb.Credit{Leases: 1}}))
	for {
		m, err := s.Recv()
		noError(t, err)
		if g := m.GetGrants(); len(g) > 0 {
			return &workpb.LeaseProof{Worker: "w1", Fence: g[0].GetFence(), Kind: g[0].GetKind(), Range: g[0].GetRange()}
		}
	}
}

func successfulOutcome(l *workpb.LeaseProof, plan *workpb.Plan, out *workpb.Output) *workpb.Outcome {
	return &workpb.Outcome{Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Plan: plan, Output: out}
}

// callStore performs a store operation through the coordinator.
func callStore(ctx context.Context, t *testing.T, conn *grpc.ClientConn, op remote.Op, name string) error {
	objects := remote.NewClient(t.TempDir(), remote.WrapClientConn(conn, ""))
	switch op {
	case remote.OpCreate:
		return objects.Create(ctx, name, strings.NewReader("x"))
	case remote.OpList:
		for _, err := range objects.List(ctx, path.Dir(name)+"/", "") {
			return err
		}
		return nil
	case remote.OpDelete:
		return objects.Delete(ctx, name)
	}
	content, err := objects.Read(ctx, name, 0, -1)
	if err != nil {
		return err
	}
	return content.Close()
}

func TestWorkerAccess_LimitedToObjectsOfItsLease(t *testing.T) {
	s, dir := startWithTLS(t, useLongLeases)
	ctx := testContext(t)
	conns := dialAs(t, s, dir, map[string]identity.Role{"anna": identity.Client, "honest": identity.Worker, "thief": identity.Worker})
	anna := api.NewClient(conns["anna"])
	job, err := anna.Submit(ctx, catJob(), "")
	noError(t, err)
	session, err := workpb.NewWorkerServiceClient(conns["honest"]).Session(ctx)
	noError(t, err)
	noError(t, session.Send(&workpb.SessionRequest{Attach: &workpb.Attach{
		Worker: "w1", Session: 1, Slots: 1, ProtocolVersion: protocol.Version, Processors: []string{"command:*"},
	}}))
	lease := nextLease(t, session)
	try := func(user string, may bool, name string, ops ...remote.Op) {
		t.Helper()
		for _, op := range ops {
			checkPermission(t, identity.Role(user), string(op)+" "+name, callStore(remote.WithLease(ctx, lease), t, conns[user], op, name), may)
		}
	}
	list := jobdata.FileListName(lease.Range, lease.Fence)
	try("thief", false, list, remote.OpCreate, remote.OpRead)
	try("honest", true, list, remote.OpCreate)
	try("honest", false, list, remote.OpDelete)
	try("honest", false, list+"0", remote.OpCreate)

	lease = nextLease(t, session, successfulOutcome(lease, &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: 2}},
		Stages:    []*workpb.StagePlan{{Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BATCHES, Size: 2}, Output: workpb.OutputKind_OUTPUT_KIND_BYTES}},
	}, nil))
	try("honest", true, list, remote.OpRead)
	// Only a planning lease may write a file list.
	try("honest", false, jobdata.FileListName(lease.Range, lease.Fence), remote.OpCreate)
	own := jobdata.OutputName(lease.Range, lease.Fence)
	try("thief", false, own, remote.OpCreate, remote.OpRead, remote.OpDelete)
	try("honest", true, own, remote.OpCreate, remote.OpRead, remote.OpDelete, remote.OpCreate)
	try("honest", true, jobdata.OutputName(jobdata.DeadLetterRange(lease.Range), lease.Fence), remote.OpCreate, remote.OpDelete)
	try("honest", false, own+"0", remote.OpCreate, remote.OpDelete)
	try("honest", false, "jobs/2/log/page", remote.OpCreate, remote.OpRead, remote.OpDelete)
	try("honest", false, "jobs/1/log/page", remote.OpDelete)

	nextLease(t, session, successfulOutcome(lease, nil, &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Object: own}))
	try("honest", false, own, remote.OpDelete) // the worker may no longer delete it: it is part of the result
	_, err = anna.Cancel(ctx, job.GetId(), "")
	noError(t, err)
	try("honest", false, own, remote.OpRead, remote.OpCreate)
	try("honest", true, "jobs/1/log/page", remote.OpCreate)
}

// An updated stream starts from the checkpoint of the job that it replaces, so its worker must be allowed to read
// that job's objects.
func TestWorkerAccess_ReplacementJobMayReadOldJobsObjects(t *testing.T) {
	s, dir := startWithTLS(t, useLongLeases)
	ctx := testContext(t)
	conns := dialAs(t, s, dir, map[string]identity.Role{"anna": identity.Client, "honest": identity.Worker})
	anna, spec := api.NewClient(conns["anna"]), catJob()
	spec.Source, spec.Follow = &pb.Source{Files: []string{"/in"}}, &pb.Follow{}
	spec.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}}
	old, err := anna.Submit(ctx, spec, "")
	noError(t, err)
	session, err := workpb.NewWorkerServiceClient(conns["honest"]).Session(ctx)
	noError(t, err)
	noError(t, session.Send(&workpb.SessionRequest{Attach: &workpb.Attach{
		Worker: "w1", Session: 1, Slots: 2, ProtocolVersion: protocol.Version, Processors: []string{"command:*", "stream"},
	}}))
	first := nextLease(t, session)
	object := jobdata.OutputName(first.Range, first.Fence)
	noError(t, callStore(remote.WithLease(ctx, first), t, conns["honest"], remote.OpCreate, object))
	_, err = anna.Submit(ctx, spec, "", api.Replacing(old.GetId()))
	noError(t, err)
	noError(t, callStore(remote.WithLease(ctx, nextLease(t, session)), t, conns["honest"], remote.OpRead, object))
}

func TestWorkerAccess_StateChangesLimitedToStreamsDriver(t *testing.T) {
	s, dir := startWithTLS(t, useLongLeases)
	ctx := testContext(t)
	conns := dialAs(t, s, dir, map[string]identity.Role{"anna": identity.Client, "honest": identity.Worker, "thief": identity.Worker})
	anna, spec := api.NewClient(conns["anna"]), catJob()
	spec.Source, spec.Follow = &pb.Source{Files: []string{"/in"}}, &pb.Follow{}
	spec.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}}
	old, err := anna.Submit(ctx, spec, "")
	noError(t, err)
	session, err := workpb.NewWorkerServiceClient(conns["honest"]).Session(ctx)
	noError(t, err)
	noError(t, session.Send(&workpb.SessionRequest{Attach: &workpb.Attach{
		Worker: "w1", Session: 1, Slots: 2, ProtocolVersion: protocol.Version, Processors: []string{"command:*", "stream"},
	}}))
	lease, all := nextLease(t, session), []remote.Op{remote.OpCreate, remote.OpList, remote.OpRead, remote.OpDelete}
	try := func(user string, may bool, name string, ops ...remote.Op) {
		t.Helper()
		for _, op := range ops {
			err := callStore(remote.WithLease(ctx, lease), t, conns[user], op, name)
			if may && err != nil || !may && !errors.Is(err, fs.ErrPermission) {
				t.Errorf("%s, %s %s: got %v, want permission %t", user, op, name, err, may)
			}
		}
	}
	plan := &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: 100, Records: -1}},
		Stages: []*workpb.StagePlan{{
			Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Serial: true}, Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
			Steps: []*workpb.Step{{Processor: &workpb.Step_Stream{Stream: &workpb.StreamStep{}}}},
		}},
	}
	const own, others = "jobs/1/state/changes-1", "jobs/2/state/changes-1"
	try("honest", false, own, all...) // a planning lease

	lease = nextLease(t, session, successfulOutcome(lease, plan, nil))
	try("thief", false, own, all...)
	try("honest", false, others, all...)
	try("honest", false, "jobs/1/state/more/changes-1", remote.OpCreate, remote.OpList, remote.OpDelete)
	try("honest", false, "jobs/1/changes-1", remote.OpCreate, remote.OpList, remote.OpDelete)
	try("honest", true, own, all...)

	// A driver deletes its old changes through the coordinator.
	objects := remote.NewClient(t.TempDir(), remote.WrapClientConn(conns["honest"], ""))
	leased, folder := remote.WithLease(ctx, lease), bookmark.StateChangesFolder{Job: 1}
	ref, err := bookmark.PutStateChanges(leased, objects, folder, 7, strings.NewReader("x"))
	noError(t, err)
	bookmark.DeleteStateChanges(leased, objects, folder, 7)
	if _, err := ref.Open(leased, objects); err == nil || !strings.Contains(err.Error(), "is missing") {
		t.Errorf("got %v after the deletion", err)
	}

	try("honest", true, own, remote.OpCreate)
	oldLease := lease
	_, err = anna.Submit(ctx, spec, "", api.Replacing(old.GetId()))
	noError(t, err)
	lease = nextLease(t, session, successfulOutcome(nextLease(t, session), plan, nil))
	checkpoint := &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Object: jobdata.OutputName(lease.Range, lease.Fence)}
	lease = nextLease(t, session, successfulOutcome(lease, nil, checkpoint))
	try("honest", true, others, all...)
	try("honest", true, own, remote.OpRead)
	try("honest", false, own, remote.OpCreate, remote.OpList, remote.OpDelete)

	// The old job has ended, so its driver may neither use the objects nor confirm its lease.
	lease = oldLease
	try("honest", false, own, all...)
	_, err = workpb.NewStreamServiceClient(conns["honest"]).GetOffsets(ctx, &workpb.GetOffsetsRequest{Proof: lease})
	if api.CodeOf(err) != api.Stale {
		t.Errorf("the old driver gets the offsets: %v", err)
	}
}

func TestAccess_BookmarkLimitedToOwnerAndLeaseHolder(t *testing.T) {
	ctx, folder := testContext(t), t.TempDir()
	s, dir := startWithTLS(t, func(c *Config) {
		useLongLeases(c)
		c.StoreURL, c.Coordinator.JobAccess = folder, coordinator.AccessOwn
	})
	objects, err := storeurl.Open(ctx, folder)
	noError(t, err)
	defer objects.Close()
	commit := func(owner, name string) *workpb.BookmarkDraft {
		d := bookmark.NewDraft(objects, bookmark.NamedID(owner, name), nil, &workpb.BookmarkDraft{Owner: owner}).BookmarkDraft
		noError(t, bookmark.CommitInOneStep(ctx, objects, d, bookmark.JobResult{}))
		return d
	}
	own, other, bens := commit("anna", "a"), commit("anna", "b"), commit("ben", "a")
	conns := dialAs(t, s, dir, map[string]identity.Role{"anna": identity.Client, "honest": identity.Worker, "thief": identity.Worker})
	anna, spec := api.NewClient(conns["anna"]), catJob()
	spec.Source, spec.Incremental, spec.Bookmark = &pb.Source{Files: []string{"/in"}}, true, "a"
	job, err := anna.Submit(ctx, spec, "")
	noError(t, err)
	session, err := workpb.NewWorkerServiceClient(conns["honest"]).Session(ctx)
	noError(t, err)
	noError(t, session.Send(&workpb.SessionRequest{Attach: &workpb.Attach{
		Worker: "w1", Session: 1, Slots: 1, ProtocolVersion: protocol.Version, Processors: []string{"command:*"},
	}}))
	lease, all := nextLease(t, session), []remote.Op{remote.OpCreate, remote.OpList, remote.OpRead, remote.OpDelete}
	try := func(user string, may bool, d *workpb.BookmarkDraft, name string, ops ...remote.Op) {
		t.Helper()
		for _, op := range ops {
			err := callStore(remote.WithLease(ctx, lease), t, conns[user], op, bookmark.RootPrefix+d.Marker.Id+"/"+name)
			if may && err != nil || !may && !errors.Is(err, fs.ErrPermission) {
				t.Errorf("%s, %s %s of %s: got %v, want permission %t", user, op, name, d.Owner, err, may)
			}
		}
	}
	try("honest", true, own, "data-2-x", all...)
	try("honest", false, bens, "data-2-x", all...)
	try("thief", false, own, "data-2-x", all...)

	lease = nextLease(t, session, successfulOutcome(lease, &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: 1}}, Stages: []*workpb.StagePlan{{}}, Bookmark: own,
	}, nil))
	try("honest", true, own, "data-2-x", remote.OpCreate, remote.OpRead)
	try("honest", false, own, "data-2-x", remote.OpDelete)
	try("honest", false, own, "state-2", remote.OpCreate)
	try("honest", false, own, "state-2/data-2-x", remote.OpCreate)
	try("honest", false, other, "data-2-x", all...)
	try("anna", true, own, "data-2-x", remote.OpRead)
	try("anna", false, bens, "data-2-x", remote.OpRead)

	if list, err := anna.Bookmarks(ctx); err != nil || len(list) != 2 {
		t.Errorf("anna lists %v, %v; want her two bookmarks", list, err)
	}
	for d, want := range map[*workpb.BookmarkDraft]api.Code{own: api.Conflict, bens: api.Forbidden} {
		if err := anna.RemoveBookmark(ctx, d.Marker.Id); err == nil || api.CodeOf(err) != want {
			t.Errorf("anna removes a bookmark of %s: got %v, want %s", d.Owner, err, want)
		}
	}
	_, err = anna.Cancel(ctx, job.GetId(), "")
	noError(t, err)
	try("honest", false, own, "data-2-x", all...)
}
