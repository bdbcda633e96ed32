package coordinator

import (
	"context"
	"errors"
	"fmt"

	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/output"
)

// Check verifies the log, its snapshots, and that every output that a job needs exists. It changes
// nothing. An error means that the store could not be read.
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
		for o := range job.Objects() {
			size, found := sizes[o.Object]
			if !found {
				find(o.Object, "it is gone, and a job needs it")
			} else if size != o.ObjectBytes {
				find(o.Object, "it has %d bytes, and was written with %d", size, o.ObjectBytes)
			}
		}
	}
	return report, nil
}
