package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/coordinator/wire"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/filelist"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/overflow"
)

// This file checks the integrity of a store, which a coordinator may be using meanwhile. The check has three steps, and
// each adds a finding to the report for every problem that it detects:
//
//  1. replayLog verifies the log, and rebuilds the ledger's state from it.
//  2. reportMissingObjects compares the objects that the jobs need with those in the store.
//  3. reportDamagedObjects reads the objects, and verifies their checksums.

const (
	// maxConcurrentObjectChecks is how many objects CheckStore reads at a time.
	maxConcurrentObjectChecks = 16
	// maxStoreCheckAttempts is how often CheckStore looks for missing objects before it believes its findings.
	maxStoreCheckAttempts = 3
)

// CheckStore verifies the log, its snapshots, and the checksums of all other objects. It also verifies that the jobs'
// objects exist and have the expected sizes. It changes nothing. An error means that the store could not be read.
func CheckStore(ctx context.Context, s store.Store) (report log.CheckReport, err error) {
	var logged *state.State
	// If there are findings, try again: a running coordinator may have deleted objects during the check.
	for range maxStoreCheckAttempts {
		report, logged, err = replayLog(ctx, s)
		if err != nil {
			return report, err
		}
		if err := reportMissingObjects(ctx, s, logged.Jobs, &report); err != nil {
			return report, err
		}
		if len(report.Findings) == 0 {
			break
		}
	}

	err = reportDamagedObjects(ctx, s, logged.Jobs, &report)

	ids := newJobIDCodec(report.LogName, logged)
	for i, f := range report.Findings {
		report.Findings[i].Job = ids.jobIDForObject(f.Object)
	}
	return report, err
}

// CheckLog is like CheckStore, but verifies only the log and its snapshots.
func CheckLog(ctx context.Context, s store.Store) (log.CheckReport, error) {
	report, _, err := replayLog(ctx, s)
	return report, err
}

// replayLog checks the log, and returns the ledger state that results from replaying it.
func replayLog(ctx context.Context, s store.Store) (log.CheckReport, *state.State, error) {
	var replica dispatch.Replica
	var replicaErr error // the first error from replaying the log into the replica
	report, err := log.Check(ctx, s, func(n consensus.Notification) {
		switch n := n.(type) {
		case consensus.StateRestored:
			replicaErr = replica.RestoreSnapshot(n.State)
		case consensus.Facts:
			if replicaErr == nil {
				replicaErr = replica.ApplyFacts(n)
			}
		}
	})

	switch {
	case err != nil:
		return report, nil, err
	// A newer version has written the log. The store may be intact, so return an error instead of reporting
	// damage.
	case errors.Is(replicaErr, state.ErrNewerVersion):
		return report, nil, replicaErr
	case replicaErr != nil:
		report.IsRestorable = false
		report.Findings = append(report.Findings, log.Finding{Object: "log", Problem: fmt.Sprintf("its entries are inconsistent: %v", replicaErr)})
		return report, state.New(), nil
	}
	return report, replica.State, nil
}

// reportMissingObjects checks the objects that the jobs need. It adds a finding to the report for each object that is
// missing or has the wrong size.
func reportMissingObjects(ctx context.Context, s store.Store, jobs []*state.Job, report *log.CheckReport) error {
	sizes := make(map[string]int64)
	for object, err := range s.List(ctx, jobdata.RootPrefix, "") {
		if err != nil {
			return fmt.Errorf("list the outputs of jobs: %w", err)
		}
		sizes[object.Name] = object.Size
	}

	for _, job := range jobs {
		uploads, err := neededUploadObjects(ctx, s, job)
		// Ignore a damaged spec here, because reportDamagedObjects reports it.
		if err != nil && !errors.Is(err, store.ErrDamaged) {
			return fmt.Errorf("read the spec of job %d: %w", job.ID, err)
		}
		for _, o := range slices.AppendSeq(uploads, job.NeededObjects()) {
			size, exists := sizes[o.Object]
			switch {
			case !exists:
				report.Findings = append(report.Findings, log.Finding{Object: o.Object, Problem: "it is gone, and a job needs it"})
			case size != o.ObjectBytes:
				problem := fmt.Sprintf("it has %d bytes, and was written with %d", size, o.ObjectBytes)
				report.Findings = append(report.Findings, log.Finding{Object: o.Object, Problem: problem})
			}
		}
	}
	return nil
}

// reportDamagedObjects reads the store probes and the jobs' objects, and adds a finding to the report for each damaged
// object.
func reportDamagedObjects(ctx context.Context, s store.Store, jobs []*state.Job, report *log.CheckReport) error {
	fileLists := map[string]*workpb.FileList{}
	for _, job := range jobs {
		if list := job.Plan.GetFileList(); list != nil {
			fileLists[list.Object] = list
		}
	}
	reported := map[string]bool{}
	for _, f := range report.Findings {
		reported[f.Object] = true
	}

	var mu sync.Mutex // guards found
	var found []log.Finding
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentObjectChecks)
	for _, prefix := range []string{jobdata.RootPrefix, storeProbePrefix} {
		for object, err := range s.List(ctx, prefix, "") {
			if err != nil {
				// A failed check cancels the listing, so its error is the one to report.
				checkErr := group.Wait()
				return cmp.Or(checkErr, fmt.Errorf("list the store: %w", err))
			}
			if reported[object.Name] {
				continue
			}
			group.Go(func() error {
				problem, err := diagnoseObject(ctx, s, object, fileLists[object.Name])
				if problem != "" {
					mu.Lock()
					defer mu.Unlock()
					found = append(found, log.Finding{Object: object.Name, Problem: problem})
				}
				return err
			})
		}
	}
	err := group.Wait()

	slices.SortFunc(found, func(a, b log.Finding) int { return strings.Compare(a.Object, b.Object) })
	report.Findings = append(report.Findings, found...)
	return err
}

// diagnoseObject describes the damage to an object. It returns "" if the object is intact or was deleted meanwhile.
func diagnoseObject(ctx context.Context, s store.Store, object store.Object, list *workpb.FileList) (string, error) {
	err := verifyObject(ctx, s, object, list)
	damage, damaged := errors.AsType[*store.DamageError](err)
	if damaged {
		// An object that is deleted while it is being read can look damaged, so check that it still exists.
		_, err = store.ReadAll(ctx, s, object.Name, 0, 1)
	}

	switch {
	case errors.Is(err, store.ErrMissing):
		return "", nil
	case damaged:
		return damage.Problem, nil
	}
	return "", err
}

// verifyObject reads an object and checks it according to its kind. If the object is a plan's file list, the argument
// list holds the plan's description of that list.
func verifyObject(ctx context.Context, s store.Store, object store.Object, list *workpb.FileList) error {
	switch name := object.Name; {
	case strings.HasPrefix(name, storeProbePrefix): // a store probe must contain its own name
		_, err := store.ReadVerified(ctx, s, name, 0, int64(len(name))+1, func(content []byte) bool { return string(content) == name })
		return err
	case jobdata.HashFromOverflowName(name) != nil:
		return overflow.Verify(ctx, s, object)
	case jobdata.IsStateChanges(name): // its checksum is in the offsets of the stream's output, which the check can't read
		return nil
	case list != nil:
		for _, err := range filelist.NewReader(s).FragmentsFrom(ctx, list, 0) {
			if err != nil {
				return err
			}
		}
		return nil
	case strings.HasPrefix(name, jobdata.FileListPrefix(jobdata.JobIDFromName(name))):
		return filelist.Verify(ctx, s, object)
	default:
		return jobdata.Verify(ctx, s, name)
	}
}

// neededUploadObjects returns the store objects that hold a job's uploaded files. If the job has many uploads, it reads
// their list from the job's spec in the store.
func neededUploadObjects(ctx context.Context, s store.Store, job *state.Job) (objects []*workpb.Output, err error) {
	if !job.NeedsUploads() {
		return nil, nil
	}
	definition := &workpb.JobContext{Uploads: wire.DecodeUploads(job.EncodedUploads), Overflow: job.LargeSpecFieldsObject()}
	listed, err := overflow.NewReader(s).RestoreJobContext(ctx, definition)
	for _, i := range usedUploadIndexes(listed.GetUploads()) {
		objects = append(objects, &workpb.Output{
			Object:      jobdata.UploadName(uint64(job.ID), i),
			ObjectBytes: jobdata.UploadObjectBytes(listed.Uploads[i].GetSizeBytes()),
		})
	}
	return objects, err
}
