package coordinator

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/mask"
)

// workerDetail returns the details of a worker, with only the jobs that the caller may read. The result is empty if
// the worker is not among the given ones.
func (in *inspection) workerDetail(name string, all []placement.WorkerView) *pb.WorkerDetail {
	id := model.WorkerID(name)
	i := slices.IndexFunc(all, func(v placement.WorkerView) bool { return v.Worker.ID == id })
	if i < 0 {
		return &pb.WorkerDetail{}
	}
	detail := &pb.WorkerDetail{}
	worker := in.worker(all[i])
	in.afterwards(func() {
		worker.Processors = nil
		detail.Worker, _ = mask.Excerpt(nil, worker, partBytes)
	})
	in.addBatches(detail, in.ledger.WorkerLeaseViews(id, in.mayRead, maxRows, in.now))
	for _, f := range in.ledger.RecentWorkerFailures(id) {
		if in.mayRead(f.Job) {
			detail.Failures = append(detail.Failures, in.workerFailure(f))
		}
	}
	for _, job := range in.ledger.JobsExcludingHost(all[i].Host) {
		if in.mayRead(job) && len(detail.ExcludedFrom) < maxRows {
			detail.ExcludedFrom = append(detail.ExcludedFrom, in.names.name(job))
		}
	}
	return detail
}

// mayRead reports whether a job is still kept, and the caller may read it.
func (in *inspection) mayRead(id model.JobID) bool {
	j := in.ledger.State().Job(id)
	return j != nil && in.allows(in.call, j, toRead)
}

// addBatches adds a worker's leases to its details. It leaves a lease out if the job's secrets can't be read.
func (in *inspection) addBatches(detail *pb.WorkerDetail, leases []placement.LeaseView) {
	var steps []func(names context.Context)
	for _, lease := range leases {
		j := in.ledger.State().Job(lease.Range.Job)
		one := []placement.LeaseView{lease}
		running := wire.RunningBatchesToProto(j.Plan, one)
		files := wire.FileListWithoutLayout(j.Plan)
		ref := specRefOf(j)
		job := in.names.name(j.ID)
		steps = append(steps, func(names context.Context) {
			secrets, err := in.secretsOf(in.call, ref)
			if err != nil {
				return
			}
			if files != nil {
				in.c.nameRunning(names, running, files, one)
			}
			batch, _ := mask.Excerpt(secrets, running[0], rowBytes)
			detail.Batches = append(detail.Batches, &pb.WorkerBatch{Job: job, Batch: batch})
		})
	}
	in.afterwards(func() {
		// All leases share one time limit for reading the names of their files.
		names, cancel := context.WithTimeout(in.call, namesWithin)
		defer cancel()
		for _, step := range steps {
			step(names)
		}
	})
}

// workerFailure converts a failure. Its message stays empty if the job's secrets can't be read.
func (in *inspection) workerFailure(f placement.FailedAttempt) *pb.WorkerFailure {
	state := in.ledger.State()
	failure := &pb.WorkerFailure{Time: wire.TimeToProto(f.FailedAt.Add(state.ClockSkew)), Job: in.names.name(f.Job), Class: f.Class}
	ref := specRefOf(state.Job(f.Job))
	in.afterwards(func() {
		if secrets, err := in.secretsOf(in.call, ref); err == nil {
			failure.Message, _ = secrets.Start(f.Message, attentionBytes)
		}
	})
	return failure
}
