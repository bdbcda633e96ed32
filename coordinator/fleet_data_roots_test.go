package coordinator

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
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

// planJobInFolder submits a job of one batch, and plans it. The worker has no credit afterwards.
func (f *fakeWorker) planJobInFolder(folder *workpb.DataFolder, change ...func(*pb.JobSpec)) (id string) {
	id = must.Get(f.client.Submit(f.ctx, newSpec(change...), "")).GetId()
	f.sendCredit(1)
	f.reportPlan(planInFolder(folder))
	return id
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
			got = append(got, strings.TrimSpace(n.Values["hosts"]+n.Values["host"]+" "+n.Values["other"]))
		}
	}
	if strings.Join(got, "; ") != want {
		w.Errorf("the %s warnings name %q, want %q", kind.Name, got, want)
	}
}

func TestDataRoots_JobWarnsOfDifferentFolders(t *testing.T) {
	onlyN1 := map[string]string{"name": "n1"}
	for _, c := range []struct {
		name, secondIdentity, secondHost, path, want string
		jobLabels, stepLabels                        map[string]string
	}{
		{name: "different", secondIdentity: "b", secondHost: "n2", path: "/data", want: "n1 and n2"},
		{name: "one host", secondIdentity: "b", secondHost: "n1", path: "/data", want: "n1 (worker n1) and n1 (worker n2)"},
		{name: "shared", secondIdentity: "a", secondHost: "n2", path: "/data"},
		{name: "network", secondHost: "n2", path: "/data"},
		{name: "unused", secondIdentity: "b", secondHost: "n2", path: "/other"},
		{name: "job labels", secondIdentity: "b", secondHost: "n2", path: "/data", jobLabels: onlyN1},
		{name: "step labels", secondIdentity: "b", secondHost: "n2", path: "/data", stepLabels: onlyN1},
	} {
		t.Run(c.name, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				n1 := w.attachWithFolder("n1", "a")
				plan := func() string {
					folder := &workpb.DataFolder{Path: c.path, Labels: c.stepLabels}
					return n1.planJobInFolder(folder, func(s *pb.JobSpec) { s.WorkerLabels = c.jobLabels })
				}
				before := plan()
				w.attachWithFolder("n2", c.secondIdentity, func(a *workpb.Attach) { a.Host = c.secondHost })
				w.wantWarnings(before, note.DifferentFolders, c.want)

				must.Get(w.client.Cancel(w.ctx, before, ""))
				must.Get(w.client.Cordon(w.ctx, selectorByName("n2")))
				w.wantWarnings(plan(), note.DifferentFolders, c.want)

				fleet := must.Get(w.client.Fleet(w.ctx))
				if isShown := note.SeparateDataRoot.FindIn(fleet.GetNotes()) != nil; isShown != (c.secondIdentity == "b") {
					t.Errorf("the fleet's notes are %v", fleet.GetNotes())
				}
				if got := fleet.GetWorkers()[1].GetDataRootIds()["/data"]; got != c.secondIdentity {
					t.Errorf("the identity is %q", got)
				}
			})
		})
	}
}

func TestDataRoots_ComparesWithWorkerThatHasLeft(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		n1 := w.attachWithFolder("n1", "a")
		id := n1.planJobInFolder(&workpb.DataFolder{Path: "/data"})
		n1.hangUp()
		synctest.Wait()

		rebooted := w.attachWithFolder("n1-again", "b", func(a *workpb.Attach) { a.Host = "n1" })
		w.wantWarnings(id, note.DifferentFolders, "")
		rebooted.hangUp()
		synctest.Wait()

		w.attachWithFolder("n2", "c")
		w.wantWarnings(id, note.DifferentFolders, "n1 and n2")
	})
}

func TestDataRoots_WarningIsShortAndSurvivesFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		w := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		var last *fakeWorker
		for i := range 8 {
			last = w.attachWithFolder(fmt.Sprint("n", i), fmt.Sprint(i))
		}
		id := last.planJobInFolder(&workpb.DataFolder{Path: "/data"})
		w.kill()
		w.close()

		w = newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer w.close()
		w.attachWithFolder("n1", "1")
		w.attachWithFolder("n2", "2")
		w.wantWarnings(id, note.DifferentFolders, "n0, n1, n2, n3, n4 and 3 more")
	})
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
