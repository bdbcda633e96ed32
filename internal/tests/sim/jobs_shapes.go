package sim

import (
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file generates and checks the jobs of SetupShapes. A job may run with the plan of an earlier job, but only if both
// have the same shape and user, and nothing has happened in between that could have outdated the plan.

// setUpShapedJobs replaces the world's jobs with six jobs of two shapes and two users.
func (w *world) setUpShapedJobs() {
	w.clients = nil
	var seeds []uint64
	for len(seeds) < 2 {
		if seed := w.Uint64(); w.drawJobFromSeed(0, seed).couldHaveShape() {
			seeds = append(seeds, seed)
		}
	}

	for n := range 6 {
		seed := randElement(w, []uint64{seeds[0], seeds[0], seeds[1]})
		d := w.drawJobFromSeed(n, seed)
		d.shape = jobspec.Shape(fmt.Sprint(seed))
		w.redrawWorkerKillingIfCopied(d)
		d.inputGrowsOnReplan = false
		d.typeMismatchRecord = 0
		d.settings.IsRestartable = false
		d.settings.User = randElement(w, []string{"ann", "ann", "ann", "bob"})
		d.submitAt = w.randDuration(0, w.params.faultsEndAt)
		w.clients = append(w.clients, &client{w: w, def: d})
	}
}

// redrawWorkerKillingIfCopied gives a later job of a shape only the usual chance of keeping the records that kill workers.
// Jobs of one shape share their plan, but not their data. If one draw decided for all of them, they could cost the only
// worker hundreds of restarts, all of which the failure policy allows, and which take longer than maxTimeToQuiesce.
func (w *world) redrawWorkerKillingIfCopied(d *jobDef) {
	isCopy := slices.ContainsFunc(w.clients, func(c *client) bool { return c.def.shape == d.shape })
	if !isCopy || !d.hasWorkerKillingRecord() {
		return
	}
	if independent := w.drawJob(d.clientIndex); !independent.hasWorkerKillingRecord() {
		d.poisonRecords = slices.DeleteFunc(d.poisonRecords, func(f poisonRecord) bool { return f.kind == poisonKillsWorker })
	}
}

// drawJobFromSeed is like drawJob, but equal seeds give equal plans and settings.
func (w *world) drawJobFromSeed(n int, seed uint64) *jobDef {
	original := w.Rand
	defer func() { w.Rand = original }()
	w.Rand = rand.New(rand.NewPCG(seed, 0))
	return w.drawJob(n)
}

// couldHaveShape reports whether a job's plan contains nothing that belongs to this job alone.
func (d *jobDef) couldHaveShape() bool {
	isSpecial := func(s *workpb.StagePlan) bool { return s.Commits || s.Replans || s.Cut.GetSerial() }
	return !d.planOnly && !d.hasFileList && !slices.ContainsFunc(d.plan.Stages, isSpecial)
}

// shapeModel is the checker's model of which plans may be reused.
type shapeModel struct {
	// reusablePlans holds the IDs of the plans, and the jobs for which workers have made them.
	reusablePlans map[uint64]*jobDef
	// freshJobs holds the jobs that were submitted to the current leader, and have not ended since.
	freshJobs []model.JobID
}

func (d *jobDef) sharesPlansWith(other *jobDef) bool {
	return d.shape != "" && d.shape == other.shape && d.settings.User == other.settings.User
}

// expireReusablePlans forgets the plans that a fact outdates.
func (ck *checker) expireReusablePlans(f state.Fact) {
	m := &ck.shapes
	switch f.(type) {
	case *facts.TermBegan:
		*m = shapeModel{}
	case *facts.WorkerJoined, *facts.WorkerForgotten:
		clear(m.reusablePlans)
	case *facts.JobAdded:
		m.freshJobs = append(m.freshJobs, ck.durableState.LastJobID)
	}

	job := ck.durableState.Job(jobIDOfFact(f))
	if job == nil || !job.Phase.HasEnded() {
		return
	}
	if i := slices.Index(m.freshJobs, job.ID); i >= 0 {
		m.freshJobs = slices.Delete(m.freshJobs, i, i+1)
		for id, planned := range m.reusablePlans { // map order doesn't affect the answer
			if job.Phase == state.PhaseFailed && planned.sharesPlansWith(ck.jobs[job.ID].def) {
				delete(m.reusablePlans, id)
			}
		}
	}
}

// checkPlanOrigin checks that a job's plan was made for the job itself, or is one that the job may reuse.
func (ck *checker) checkPlanOrigin(j *jobModel, f *facts.RangeDone) {
	m := &ck.shapes
	id := uniquePlanID(f.Plan)
	switch planned := m.reusablePlans[id]; {
	case id>>32 == uint64(j.def.clientIndex):
		if m.reusablePlans == nil {
			m.reusablePlans = map[uint64]*jobDef{}
		}
		m.reusablePlans[id] = j.def
	case planned != nil && planned.sharesPlansWith(j.def):
		ck.w.recordEvent("reused plan")
	default:
		ck.reportViolation("job %d has another job's plan, which it must not reuse", f.Range.Job)
	}
}
