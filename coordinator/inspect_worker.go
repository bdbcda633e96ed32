package coordinator

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
)

// This file builds the details of one worker for Inspect. A worker runs the batches of many users, so each job is
// included only if the caller may view it, and its texts are masked with that job's secrets. Loading secrets may read
// the store, so the methods here return incomplete messages on the event loop, and fill them in through
// runAfterEventLoop.

// buildWorkerDetail returns the details of a worker, with only the jobs that the caller may read. The result is empty
// if the worker is not among the given ones.
func (in *inspectCall) buildWorkerDetail(name string, all []placement.WorkerView) *pb.WorkerDetail {
	id := model.WorkerID(name)
	i := slices.IndexFunc(all, func(v placement.WorkerView) bool { return v.Worker.ID == id })
	if i < 0 {
		return &pb.WorkerDetail{}
	}

	detail := &pb.WorkerDetail{}
	worker := in.buildWorkerView(all[i])
	in.runAfterEventLoop(func() {
		worker.Processors = firstFunctionProcessors(worker.Processors, maxInspectSectionBytes/4)
		detail.Worker, _ = redact.MessageExcerpt(nil, worker, maxInspectSectionBytes)
	})

	in.addWorkerBatches(detail, in.ledger.WorkerLeaseViews(id, in.mayViewJob, maxInspectRows, in.now))
	for _, attempt := range in.ledger.RecentWorkerFailures(id) {
		if in.mayViewJob(attempt.Job) {
			detail.Failures = append(detail.Failures, in.buildWorkerFailure(attempt))
		}
	}
	for _, job := range in.ledger.JobsExcludingHost(all[i].Host) {
		if in.mayViewJob(job) && len(detail.ExcludedFrom) < maxInspectRows {
			detail.ExcludedFrom = append(detail.ExcludedFrom, in.idCodec.format(job))
		}
	}
	return detail
}

// mayViewJob reports whether a job is still kept, and the caller may read it.
func (in *inspectCall) mayViewJob(id model.JobID) bool {
	j := in.ledger.State().Job(id)
	return j != nil && in.isCallerAllowed(in.callCtx, j, actionView)
}

// addWorkerBatches adds a worker's leases to its details. It leaves a lease out if the job's secrets can't be read.
func (in *inspectCall) addWorkerBatches(detail *pb.WorkerDetail, leases []placement.LeaseView) {
	var steps []func(namesCtx context.Context)
	for _, lease := range leases {
		j := in.ledger.State().Job(lease.Range.Job)
		onlyLease := []placement.LeaseView{lease}
		running := wire.RunningBatchesToProto(j.Plan, onlyLease)
		fileList := wire.FileListReference(j.Plan)
		ref := newJobSpecRef(j)
		jobName := in.idCodec.format(j.ID)

		steps = append(steps, func(namesCtx context.Context) {
			secrets, err := in.loadSecrets(in.callCtx, ref)
			if err != nil {
				return
			}
			if fileList != nil {
				in.c.addFileNamesToBatches(namesCtx, running, fileList, onlyLease)
			}
			batch, _ := redact.MessageExcerpt(secrets, running[0], maxInspectRowBytes)
			detail.Batches = append(detail.Batches, &pb.WorkerBatch{Job: jobName, Batch: batch})
		})
	}

	in.runAfterEventLoop(func() {
		// All leases share one time limit for reading the names of their files.
		namesCtx, cancel := context.WithTimeout(in.callCtx, metadataReadTimeout)
		defer cancel()
		for _, step := range steps {
			step(namesCtx)
		}
	})
}

// buildWorkerFailure converts a failed attempt for display. Its message stays empty if the job's secrets can't be read.
func (in *inspectCall) buildWorkerFailure(attempt placement.FailedAttempt) *pb.WorkerFailure {
	ledgerState := in.ledger.State()
	failure := &pb.WorkerFailure{
		Time:  wire.TimeToProto(attempt.FailedAt.Add(ledgerState.ClockSkew)),
		Job:   in.idCodec.format(attempt.Job),
		Class: attempt.Class,
	}
	ref := newJobSpecRef(ledgerState.Job(attempt.Job))
	in.runAfterEventLoop(func() {
		if secrets, err := in.loadSecrets(in.callCtx, ref); err == nil {
			failure.Message, _ = secrets.RedactAndTruncate(attempt.Message, maxAttentionTextBytes)
		}
	})
	return failure
}

// firstFunctionProcessors returns the processors that name functions, in sorted order, until their names exceed maxBytes.
// A page shows no other processors.
func firstFunctionProcessors(processors []string, maxBytes int) (kept []string) {
	names := protocol.FunctionNames(processors)
	slices.Sort(names)
	for _, name := range names {
		if maxBytes < 0 {
			break
		}
		kept = append(kept, protocol.FunctionPrefix+name)
		maxBytes -= len(name + ",")
	}
	return kept
}
