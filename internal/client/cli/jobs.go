package cli

import (
	"context"
	"errors"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
)

// jobAction applies an operation, such as pause or cancel, to one job and prints the outcome.
type jobAction func(ctx context.Context, conn *connection, id string) error

// jobCommand builds a command that takes job IDs and applies an action to each job.
func (a *app) jobCommand(use, short, long, example string, action jobAction) *cobra.Command {
	cmd := &cobra.Command{Use: use + " ID…", Short: short, Long: long, Example: example, Args: oneOrMore(whichJobs)}
	return a.inPlaces(cmd, func(ctx context.Context, p *places, ids []string) error {
		return eachJob(ids, func(id string) error { return p.apply(ctx, id, action) })
	})
}

// apply applies an action to a job, which may be a local run or a cluster's job.
func (p *places) apply(ctx context.Context, word string, action jobAction) error {
	return p.withJob(ctx, word, func(conn *connection, id string) error {
		if err := action(ctx, conn, id); err != nil {
			return conn.callError(ctx, err)
		}
		return nil
	})
}

// eachJob calls a function for each job, and continues after an error. It joins all errors into one,
// which has the highest of their exit statuses.
func eachJob(ids []string, do func(id string) error) error {
	var errs []error
	status := statusFailed
	for _, id := range ids {
		if err := do(id); err != nil {
			if exit, ok := errors.AsType[*exitError](err); ok {
				status = max(status, exit.status)
			}
			errs = append(errs, err)
		}
	}
	if len(errs) == 0 {
		return nil
	}
	return &exitError{status, errors.Join(errs...)}
}

// printJobState prints a job's ID and state. If err is not nil, it prints nothing and returns err.
// Callers can therefore write a.printJobState(conn.Pause(ctx, id)).
func (a *app) printJobState(job *pb.Job, err error) error {
	switch {
	case err != nil:
		return err
	case a.json:
		return a.printJSONLine(job)
	}
	return a.print("%s %s\n", job.GetId(), view.JobState(job))
}
