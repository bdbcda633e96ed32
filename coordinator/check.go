package coordinator

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/output"
	"github.com/millrace/millrace/internal/store/overflow"
)

// Check verifies the log, its snapshots, and that every object that a job needs exists and has its
// size. It changes nothing. An error means that the store could not be read.
func Check(ctx context.Context, s store.Store) (report log.Report, err error) {
	for range 3 { // a running coordinator may delete objects during the check
		if report, err = check(ctx, s); err != nil || len(report.Findings) == 0 {
			break
		}
	}
	return report, err
}

func check(ctx context.Context, s store.Store) (log.Report, error) {
	var replica dispatch.Replica
	var replicaErr error // the first error of the replica
	report, err := log.Check(ctx, s, func(n consensus.News) {
		switch n := n.(type) {
		case consensus.Restored:
			replicaErr = replica.Restore(n.State)
		case consensus.Facts:
			if replicaErr == nil {
				replicaErr = replica.Apply(n)
			}
		}
	})
	find := func(object, problem string, more ...any) {
		report.Findings = append(report.Findings, log.Finding{Object: object, Problem: fmt.Sprintf(problem, more...)})
	}
	if err != nil {
		return report, err
	}
	if errors.Is(replicaErr, state.ErrNewer) { // the store may be intact
		return report, replicaErr
	}
	if replicaErr != nil {
		report.Readable = false
		find("log", "its entries are inconsistent: %v", replicaErr)
		return report, nil
	}
	sizes := make(map[string]int64)
	for object, err := range s.List(ctx, output.Root, "") {
		if err != nil {
			return report, fmt.Errorf("list the outputs of jobs: %w", err)
		}
		sizes[object.Name] = object.Size
	}
	for _, job := range replica.State.Jobs {
		uploads, err := neededUploads(ctx, s, job)
		damaged := errors.Is(err, overflow.ErrDamaged)
		if err != nil && !damaged {
			return report, fmt.Errorf("read the spec of job %d: %w", job.ID, err)
		}
		for _, o := range slices.AppendSeq(uploads, job.Objects()) {
			size, found := sizes[o.Object]
			if !found {
				find(o.Object, "it is gone, and a job needs it")
			} else if size != o.ObjectBytes {
				find(o.Object, "it has %d bytes, and was written with %d", size, o.ObjectBytes)
			} else if damaged && o.Object == job.StoredSpec().GetObject() {
				find(o.Object, "its content differs from its checksum")
			}
		}
	}
	return report, nil
}

// neededUploads returns the objects of the uploads that a job needs. A long list of uploads is read
// from the job's stored spec.
func neededUploads(ctx context.Context, s store.Store, job *state.Job) (objects []*pb.Output, err error) {
	if !job.NeedsUploads() {
		return nil, nil
	}
	listed, err := overflow.NewReader(s).Context(ctx, &pb.JobContext{Uploads: wire.Uploads(job.Uploads), Overflow: job.StoredSpec()})
	for i, f := range listed.GetUploads() {
		if f.GetSameAs() == 0 {
			objects = append(objects, &pb.Output{Object: output.UploadName(uint64(job.ID), i), ObjectBytes: f.GetSizeBytes()})
		}
	}
	return objects, err
}
