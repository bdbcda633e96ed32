package cli

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/storage/bookmark"
)

func (a *app) removeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "rm ID…", Short: "Remove ended jobs and their stored results, or bookmarks", Aliases: []string{"delete", "remove"},
		Long:    "Remove ended jobs and their stored results. Their output files are kept.\n\nTo remove a bookmark (the saved progress of an incremental job or stream), pass\nits ID from millrace list --bookmarks. The output is kept, but the next run\nthat writes to that output needs --overwrite.",
		Example: "  millrace rm k3x9a-7\n  millrace list --json |\n    jq -r '.jobs[] | select(.state == \"JOB_STATE_FAILED\") |\n      select(.has_earlier_result | not).id' |\n    xargs millrace rm",
		Args:    requireAtLeastOneArg(missingJobsMessage),
	}

	return a.asJobLocatorCommand(cmd, func(ctx context.Context, locator *jobLocator, ids []string) error {
		return forEachJob(ids, func(idOrName string) error {
			id, err := locator.removeJobOrBookmark(ctx, idOrName)
			if err != nil {
				return err
			}
			if a.wantsJSON {
				return a.printJSONLine(map[string]any{"id": id, "removed": true})
			}
			return a.printf("%s removed\n", id)
		})
	})
}

// removeJobOrBookmark removes a job or a bookmark, and returns its ID. It doesn't open a run's log, which may be
// damaged.
func (l *jobLocator) removeJobOrBookmark(ctx context.Context, idOrName string) (id string, err error) {
	if bookmark.IsValidID(idOrName) {
		return idOrName, l.removeBookmark(ctx, idOrName)
	}

	if id, err = l.resolveJobID(ctx, idOrName); err != nil {
		return "", err
	}
	if found, _ := l.findJournal(ctx, id); isLocalRun(found) { // applyJobAction reports any error below
		return id, found.Remove(ctx)
	}
	remove := func(ctx context.Context, conn *connection, id string) error { return conn.Remove(ctx, id) }
	return id, l.applyJobAction(ctx, id, remove)
}
