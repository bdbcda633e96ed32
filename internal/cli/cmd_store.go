package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/open"
	"github.com/millrace/millrace/internal/view"
)

const storeLong = `Maintain a coordinator's store: the folder or bucket (--store) that holds the
job log and the results.

To back up a store, copy its log folder first and then the rest. To restore it,
copy the backup to a new location, run millrace store restored on the copy, and
start the coordinators with it.`

func (a *app) storeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "store", Short: "Check a store, or prepare a restored backup", Long: storeLong, Args: cobra.NoArgs,
		Example: `  millrace store check /shared/millrace
  millrace store restored s3://backup/millrace`,
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	var force bool
	restored := a.storeTask("restored URL", "Prepare a restored backup for use", `Give a restored backup's log a new name, so that new leases can't be confused
with leases granted after the backup. This changes the job IDs. Run this command
before any coordinator uses the copy.`, func(ctx context.Context, s store.Store) error { return a.restoredStore(ctx, s, force) })
	restored.Flags().BoolVar(&force, "force", false, "confirm that this store is a copy, although its original coordinator is running")
	cmd.AddCommand(
		a.storeTask("check URL", "Check a store's log, and look for missing objects", `Verify the checksums of the log and its snapshots. Check that the objects that
kept jobs need, such as outputs and uploads, exist and have the right size.

Outputs have no checksum, and rely on the integrity of the file system or
bucket. The check doesn't notice changed bytes in an output of the right size.

The check only reads, so coordinators can keep running. The exit status is 1 if
it finds a problem.`, a.checkStore),
		restored,
	)
	return cmd
}

func (a *app) storeTask(use, short, long string, do func(context.Context, store.Store) error) *cobra.Command {
	return &cobra.Command{
		Use: use, Short: short, Long: long,
		Args: exactlyOne("which store? Give the coordinator's --store folder or URL"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if _, err := os.Stat(args[0]); err != nil && !strings.Contains(args[0], "://") {
				return failed(err) // it would be made
			}
			s, err := open.Store(cmd.Context(), args[0])
			if err != nil {
				return failed(err)
			}
			defer s.Close()
			return do(cmd.Context(), s)
		},
	}
}

func (a *app) checkStore(ctx context.Context, s store.Store) error {
	report, err := coordinator.Check(ctx, s)
	switch {
	case err != nil:
		return failed(err)
	case report.Entries+report.Snapshots == 0:
		return failed(errors.New("no coordinator has ever used this store"))
	case a.json:
		err = a.printJSON(viewStore(report))
	default:
		err = a.tellStore(report)
	}
	if err == nil && len(report.Findings) > 0 {
		return &exitError{status: statusFailed}
	}
	return err
}

// storeJSON is what was found in a store as JSON.
type storeJSON struct {
	Log       string      `json:"log"`
	Term      uint64      `json:"term"`
	Leader    string      `json:"leader"`
	Last      uint64      `json:"last"`
	Entries   int         `json:"entries"`
	Snapshots int         `json:"snapshots"`
	Readable  bool        `json:"readable"`
	Findings  []foundJSON `json:"findings"`
}

// foundJSON is an object that is damaged or gone.
type foundJSON struct {
	Object  string `json:"object"`
	Problem string `json:"problem"`
}

func viewStore(r log.Report) storeJSON {
	v := storeJSON{r.Log.String(), uint64(r.Term), r.Leader, uint64(r.Last), r.Entries, r.Snapshots, r.Readable, []foundJSON{}}
	for _, f := range r.Findings {
		v.Findings = append(v.Findings, foundJSON(f))
	}
	return v
}

func (a *app) tellStore(r log.Report) error {
	for _, f := range r.Findings {
		if err := a.print("%s\n", view.Plain(f.String())); err != nil {
			return err
		}
	}
	state := "no problems found"
	switch {
	case !r.Readable:
		state = "a coordinator can't start with this store: restore a backup"
	case len(r.Findings) > 0:
		state = "a coordinator can still start with this store, but jobs with missing objects will fail"
	}
	return a.print("log %s: %d entries up to %d, %d snapshots, term %d of %s: %s\n",
		r.Log, r.Entries, r.Last, r.Snapshots, r.Term, cmp.Or(view.Plain(r.Leader), "nobody"), state)
}

// restoredStore renames the log of a copy. Its jobs would be lost to their clients if it
// were the one that a coordinator uses. A log that can't be read stays unchanged, even with force.
func (a *app) restoredStore(ctx context.Context, s store.Store, force bool) error {
	report, err := coordinator.Check(ctx, s)
	if err != nil {
		return failed(err)
	}
	if !report.Readable {
		return failed(errors.New("a coordinator can't start with this store: use another backup; millrace store check lists the damage"))
	}
	if !force && report.Leader != "" {
		if conn, err := net.DialTimeout("tcp", report.Leader, time.Second); err == nil {
			conn.Close()
			return failed(fmt.Errorf("the coordinator at %s wrote this log and is still running; if this store is a copy, add --force", view.Plain(report.Leader)))
		}
	}
	log, err := log.Rename(ctx, s)
	if err != nil {
		return failed(err)
	}
	return a.print("the log is %s now: start the coordinators with this store, and see millrace list for the new job IDs\n", log)
}
