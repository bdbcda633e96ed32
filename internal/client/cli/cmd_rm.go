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
		Args:    oneOrMore(whichJobs),
	}
	return a.inPlaces(cmd, func(ctx context.Context, p *places, ids []string) error {
		return eachJob(ids, func(word string) error {
			id, err := p.remove(ctx, word)
			if err != nil {
				return err
			}
			if a.json {
				return a.printJSONLine(map[string]any{"id": id, "removed": true})
			}
			return a.print("%s removed\n", id)
		})
	})
}

// remove removes a job or a bookmark, and returns its ID. It doesn't open a run's log, which may be damaged.
func (p *places) remove(ctx context.Context, word string) (id string, err error) {
	if bookmark.IsID(word) {
		return word, p.removeBookmark(ctx, word)
	}
	if id, err = p.idOf(ctx, word); err != nil {
		return "", err
	}
	if found, _ := p.find(ctx, id); isRun(found) { // if find fails, apply reports the error below
		return id, found.Remove(ctx)
	}
	return id, p.apply(ctx, id, func(ctx context.Context, conn *connection, id string) error { return conn.Remove(ctx, id) })
}
