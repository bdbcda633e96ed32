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

// newJobActionCommand builds a command that takes job IDs and applies an action to each job.
func (a *app) newJobActionCommand(use, short, long, example string, action jobAction) *cobra.Command {
	cmd := &cobra.Command{Use: use + " ID…", Short: short, Long: long, Example: example, Args: requireAtLeastOneArg(missingJobsMessage)}
	return a.asJobLocatorCommand(cmd, func(ctx context.Context, locator *jobLocator, ids []string) error {
		return forEachJob(ids, func(id string) error { return locator.applyJobAction(ctx, id, action) })
	})
}

// applyJobAction applies an action to a job, which may be a local run or a cluster's job.
func (l *jobLocator) applyJobAction(ctx context.Context, idOrName string, action jobAction) error {
	return l.withJobConnection(ctx, idOrName, func(conn *connection, id string) error {
		if err := action(ctx, conn, id); err != nil {
			return conn.wrapRPCError(ctx, err)
		}
		return nil
	})
}

// forEachJob calls a function for each job, continues after an error, and joins the errors.
func forEachJob(ids []string, do func(id string) error) error {
	var errs []error
	for _, id := range ids {
		errs = append(errs, do(id))
	}
	return joinJobErrors(errs)
}

// joinJobErrors joins errors into one, which has the highest of their exit statuses. It returns nil if all are nil.
func joinJobErrors(errs []error) error {
	joined := errors.Join(errs...)
	if joined == nil {
		return nil
	}

	status := exitFailure
	for _, err := range errs {
		if exit, ok := errors.AsType[*exitError](err); ok {
			status = max(status, exit.status)
		}
	}
	return &exitError{status, joined}
}

// printJobState prints a job's ID and state. If err is not nil, it prints nothing and returns err.
// Callers can therefore write a.printJobState(conn.Pause(ctx, id)).
func (a *app) printJobState(job *pb.Job, err error) error {
	switch {
	case err != nil:
		return err
	case a.wantsJSON:
		return a.printJSONLine(job)
	}
	return a.printf("%s %s\n", job.GetId(), view.JobStateName(job))
}
