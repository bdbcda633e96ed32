package coordinator

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// attachWithFolder attaches a worker whose host has the same name, and whose root /data has the given identity.
func (w *testCoordinator) attachWithFolder(name, identity string, change ...func(*workpb.Attach)) *fakeWorker {
	a := newAttach(func(a *workpb.Attach) {
		a.Worker, a.Host, a.Labels = name, name, map[string]string{"name": name}
		a.DataRootIds = map[string]string{"/data": identity}
	})
	for _, c := range change {
		c(a)
	}
	f := w.openSession()
	f.handshake(a)
	return f
}

func planInFolder(folder *workpb.DataFolder) *workpb.Plan {
	p := newPlan(1)
	p.DataFolders = []*workpb.DataFolder{folder}
	return p
}

// wantWarnings checks the hosts that a job's warnings of one kind name. The warnings are separated by semicolons.
func (w *testCoordinator) wantWarnings(id string, kind *note.Kind, want string) {
	w.Helper()
	var got []string
	for _, n := range must.Get(w.client.Get(w.ctx, id)).GetNotes() {
		if kind.Is(n) {
			got = append(got, strings.TrimSpace(n.Values["host"]+" "+n.Values["other"]))
		}
	}
	if strings.Join(got, "; ") != want {
		w.Errorf("the %s warnings name %q, want %q", kind.Name, got, want)
	}
}

// planWithListing plans a job whose input is in /data, and has the given digest on this worker. An empty digest is for
// a lease that must not ask for one.
func (f *fakeWorker) planWithListing(digest string) {
	f.Helper()
	f.sendCredit(1)
	f.reportFolder(&workpb.DataFolder{Path: "/data", IsListed: true, ListingDigest: []byte(digest)})
}

// reportFolder answers a planning lease, and checks that it asks for a digest exactly if the folder has one.
func (f *fakeWorker) reportFolder(folder *workpb.DataFolder) {
	f.Helper()
	f.receiveUntil(func() bool { return len(f.received.Grants) > 0 })
	if got := f.received.Grants[0].GetComparesCopies(); got != (len(folder.GetListingDigest()) > 0) {
		f.Errorf("the lease has compares_copies %v for %v", got, folder)
	}
	f.reportPlan(planInFolder(folder))
}

// wantFailureNaming checks that a job fails, and that its error names the hosts.
func (w *testCoordinator) wantFailureNaming(id, hosts string) {
	w.Helper()
	w.waitForState(id, pb.JobState_JOB_STATE_FAILED)
	if job := must.Get(w.client.Get(w.ctx, id)); !strings.Contains(job.String(), hosts) {
		w.Errorf("the job doesn't name %s: %v", hosts, job)
	}
}

// wantRunsOn checks that a job has been planned, by running its batch.
func (w *testCoordinator) wantRunsOn(id string, f *fakeWorker) {
	w.Helper()
	f.sendCredit(1)
	f.completeLease(f.nextGrant(), "x")
	w.waitForState(id, pb.JobState_JOB_STATE_DONE)
}

func TestDataRoots_ComparesListingsOfDifferentFolders(t *testing.T) {
	for _, c := range []struct {
		name, identity, host string
		digest               string // empty if the second worker must not be asked
		wantNamed            string
		labels               map[string]string
	}{
		{name: "different", identity: "b", host: "n2", digest: "other", wantNamed: "n1 and n2"},
		{name: "one host", identity: "b", host: "n1", digest: "other", wantNamed: "n1 (worker n1) and n1 (worker n2)"},
		{name: "copies", identity: "b", host: "n2", digest: "same"},
		{name: "shared", identity: "a", host: "n2"},
		{name: "network", host: "n2"},
		{name: "labels", identity: "b", host: "n2", labels: map[string]string{"name": "n1"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				n1 := w.attachWithFolder("n1", "a")
				n2 := w.attachWithFolder("n2", c.identity, func(a *workpb.Attach) { a.Host = c.host })
				id := must.Get(w.client.Submit(w.ctx, newSpec(func(s *pb.JobSpec) { s.WorkerLabels = c.labels }), "")).GetId()
				n1.planWithListing("")
				if c.digest != "" {
					n1.planWithListing("same")
					n1.sendCredit(1) // n1 is free first, but must leave the planning to n2
					synctest.Wait()
					n2.planWithListing(c.digest)
				}
				if c.wantNamed != "" {
					w.wantFailureNaming(id, c.wantNamed)
				} else {
					w.wantRunsOn(id, n1)
				}

				fleet := must.Get(w.client.Fleet(w.ctx))
				if isShown := note.SeparateDataRoot.FindIn(fleet.GetNotes()) != nil; isShown != (c.identity == "b") {
					t.Errorf("the fleet's notes are %v", fleet.GetNotes())
				}
				if got := fleet.GetWorkers()[1].GetDataRootIds()["/data"]; got != c.identity {
					t.Errorf("the identity is %q", got)
				}
			})
		})
	}
}

func TestDataRoots_StopsWaitingForListingOfAbsentWorker(t *testing.T) {
	for name, leave := range map[string]func(*testCoordinator, *fakeWorker){
		"gone":     func(_ *testCoordinator, f *fakeWorker) { f.hangUp() },
		"cordoned": func(w *testCoordinator, _ *fakeWorker) { must.Get(w.client.Cordon(w.ctx, selectorByName("n2"))) },
	} {
		t.Run(name, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				n1, n2 := w.attachWithFolder("n1", "a"), w.attachWithFolder("n2", "b")
				id := must.Get(w.client.Submit(w.ctx, newSpec(), "")).GetId()
				n1.planWithListing("")
				n1.planWithListing("same")
				n1.sendCredit(1)
				synctest.Wait()
				if waits := must.Get(rpc.ExplainJob(w.ctx, w.client, id)).GetWaiting(); !strings.Contains(fmt.Sprint(waits), "the planning to n2") {
					t.Errorf("the job doesn't say that it waits for n2: %v", waits)
				}

				leave(w, n2)
				n1.reportFolder(&workpb.DataFolder{Path: "/data", IsListed: true, ListingDigest: []byte("same")})
				w.wantRunsOn(id, n1)
			})
		})
	}
}

func TestDataRoots_RefusesOutputInDifferentFolders(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		var last *fakeWorker
		for i := range 8 {
			last = w.attachWithFolder(fmt.Sprint("n", i), fmt.Sprint(i))
		}
		id := must.Get(w.client.Submit(w.ctx, newSpec(), "")).GetId()
		last.sendCredit(1)
		last.reportPlan(planInFolder(&workpb.DataFolder{Path: "/data", MustBeShared: true}))
		w.wantFailureNaming(id, "n0, n1, n2, n3, n4 and 3 more")
		w.wantFailureNaming(id, "--label, which sets worker_labels for the whole job")
	})
}

func TestDataRoots_ComparesNestedRoots(t *testing.T) {
	for _, c := range []struct {
		name, identity  string // the identity of /data/in on the worker whose root is /data
		digest          string // empty if no digest may be asked for
		isOutput, fails bool
	}{
		{name: "same input", identity: "inner"},
		{name: "copied input", identity: "other", digest: "same"},
		{name: "different input", identity: "other", digest: "other", fails: true},
		{name: "same output", identity: "inner", isOutput: true},
		{name: "different output", identity: "other", isOutput: true, fails: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				outer := w.attachWithFolder("n1", "outer")
				inner := w.attachWithFolder("n2", "", func(a *workpb.Attach) {
					a.DataRoots, a.DataRootIds = []string{"/data/in"}, map[string]string{"/data/in": "inner"}
				})
				id := must.Get(w.client.Submit(w.ctx, newSpec(), "")).GetId()
				plan := func(f *fakeWorker, identity, digest string) {
					f.sendCredit(1)
					f.reportFolder(&workpb.DataFolder{
						Path: "/data/in", IsListed: !c.isOutput, MustBeShared: c.isOutput, Identity: identity, ListingDigest: []byte(digest),
					})
				}

				plan(inner, "", "")
				plan(outer, c.identity, "")
				if c.digest != "" {
					plan(inner, "", "same")
					plan(outer, c.identity, c.digest)
				}
				if c.fails {
					w.wantFailureNaming(id, "n1 and n2")
				} else {
					w.wantRunsOn(id, inner)
				}
			})
		})
	}
}

func TestDataRoots_JobWarnsOfPassedOverHost(t *testing.T) {
	const missing, ineligible = pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
	for _, c := range []struct {
		name, root, otherIdentity, want string
		class                           pb.OutcomeClass
		cause                           *note.Kind
		failsPlanning                   bool
	}{
		{name: "planned file", root: "/data", class: missing, cause: note.InputChanged, want: "n1 n2"},
		{name: "planning", root: "/data", class: missing, cause: note.InputNotFound, failsPlanning: true, want: "n1 n2"},
		{name: "marker", root: "/data", class: ineligible, cause: note.OutputUnreachable, want: "n1 n2"},
		{name: "program", root: "/data", class: ineligible, cause: note.Failed},
		{name: "no such root", root: "/data2", class: missing, cause: note.InputNotFound},
		{name: "same folder", root: "/data", otherIdentity: "a", class: missing, cause: note.InputChanged},
	} {
		t.Run(c.name, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				n1 := w.attachWithFolder("n1", "a", func(a *workpb.Attach) { a.DataRoots = []string{c.root} })
				n2 := w.attachWithFolder("n2", c.otherIdentity)
				id := must.Get(w.client.Submit(w.ctx, newSpec(), "")).GetId()
				plan := func() {
					n2.sendCredit(1)
					n2.reportPlan(planInFolder(&workpb.DataFolder{Path: "/data"}))
				}
				if !c.failsPlanning {
					plan()
				}

				n1.sendCredit(1)
				failed := newOutcome(n1.nextGrant(), "")
				failed.Class, failed.Failure = c.class, &pb.Failure{Message: "not here", Notes: []*pb.Note{c.cause.New()}}
				n1.report(failed)
				n1.nextAck()
				w.wantWarnings(id, note.HostPassedOver, "")

				if c.failsPlanning {
					plan()
				}
				n2.sendCredit(1)
				n2.completeLease(n2.nextGrant(), "x")
				w.waitForState(id, pb.JobState_JOB_STATE_DONE)
				w.wantWarnings(id, note.HostPassedOver, c.want)
				if reason := must.Get(w.client.Workers(w.ctx))[0].GetReason(); strings.Contains(reason, "n2") != (c.want != "") {
					t.Errorf("the reason of n1 is %q", reason)
				}
			})
		})
	}
}
