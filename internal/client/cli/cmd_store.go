package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/storeurl"
)

const storeLongHelp = `Maintain a coordinator's store: the folder or bucket (--store) that holds the
job log and the results.

To back up a store, copy its folders log/, jobs/ and bookmarks/ in that order,
and check the copy; deploy/backup-store is a script for this. To restore the
store, copy the backup to a new location, run millrace admin store restored on
the copy, and start the coordinators with that copy as their --store.`

const storeCheckLongHelp = `Read the objects in a store, and verify their checksums: the log, its snapshots,
the bookmarks, and the jobs' outputs, uploads and logs. Also check that every
object needed by a retained job exists and has the right size. Each problem is
reported on one line, with the object's name. The exit status is 1 if there is a
problem.

The check changes nothing, so coordinators can keep running, and the store can
be a read-only backup.`

const storeRestoredLongHelp = `Prepare a copy of a backup for use as a store. Do this before you start any
coordinator on the copy. If the command fails or is interrupted, run it again.

Every unfinished job is paused, because it may have finished or been cancelled
after the backup. Continue a job with millrace resume, which repeats the work
done since the backup, even with --retries 0. Bans made after the backup are
gone, so repeat them with millrace admin ban.

The job log is also renamed, so that new leases can't be confused with leases
granted after the backup. This changes the job IDs.`

const (
	resumeAfterRestoreAdvice = `%s paused: continue with millrace resume ID, or use millrace cancel ID
a resumed job repeats the work done since the backup, even with --retries 0
`
	bansLostInRestoreAdvice = "bans made after the backup are gone: repeat them with millrace admin ban NAME\n"
)

func (a *app) storeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "store", Short: "Check a store, or prepare a restored backup", Long: storeLongHelp, Args: cobra.NoArgs,
		Example: `  millrace admin store check /shared/millrace
  millrace admin store restored s3://backup/millrace`,
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}

	var force bool
	restored := storeSubcommand(storeurl.Open, func(ctx context.Context, s store.Store) error {
		return a.prepareRestoredStore(ctx, s, force)
	})
	restored.Use = "restored URL"
	restored.Short = "Prepare a restored backup for use"
	restored.Long = storeRestoredLongHelp
	restored.Flags().BoolVar(&force, "force", false, "confirm that this store is a copy, although its original coordinator is running")

	check := storeSubcommand(storeurl.OpenForReading, a.checkStore)
	check.Use = "check URL"
	check.Short = "Look for damaged and missing objects in a store"
	check.Long = storeCheckLongHelp
	cmd.AddCommand(check, restored)
	return cmd
}

// storeSubcommand returns a command that takes one argument: a store's folder or URL. The command
// calls openStore, and passes the opened store to the run function.
func storeSubcommand(
	openStore func(context.Context, string) (store.Store, error), run func(context.Context, store.Store) error,
) *cobra.Command {
	return &cobra.Command{
		Args: requireOneArg("which store? Give the coordinator's --store folder or URL"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if _, err := os.Stat(args[0]); err != nil && !location.IsURL(args[0]) {
				return failureError(err) // refuse a missing folder, because opening the store would create it
			}
			s, err := openStore(cmd.Context(), args[0])
			if err != nil {
				return failureError(err)
			}
			defer s.Close()
			return run(cmd.Context(), s)
		},
	}
}

// checkStore looks for damaged and missing objects in a store, and prints a report. It checks a
// coordinator's data, and also any jobs that `millrace run --store` saved.
func (a *app) checkStore(ctx context.Context, s store.Store) error {
	report, err := coordinator.CheckStore(ctx, s)
	if err != nil {
		return failureError(err)
	}
	runs, runProblems, runsErr := verifyLocalRuns(ctx, s)
	bookmarks, bookmarkProblems, bookmarksErr := verifyBookmarks(ctx, s)
	if err := cmp.Or(runsErr, bookmarksErr); err != nil {
		return failureError(err)
	}
	report.Findings = slices.Concat(report.Findings, runProblems, bookmarkProblems)
	if isEmpty := report.EntryCount+report.SnapshotCount+runs+bookmarks+len(report.Findings) == 0; isEmpty {
		return failureError(errors.New("no coordinator has ever used this store"))
	}

	if a.wantsJSON {
		err = a.printJSON(newStoreCheckJSON(report, runs, bookmarks))
	} else {
		err = a.printStoreReport(report, runs, bookmarks)
	}
	if err != nil {
		return err
	}
	if len(report.Findings) > 0 {
		return &exitError{status: exitFailure}
	}
	return nil
}

// verifyLocalRuns looks for damage in the data that `millrace run --store` saved under store.RunsPrefix. It
// returns the number of jobs there, and the problems that it found.
//
// Each run has a folder there, which is a complete store of its own and is checked as a whole. The listing is sorted,
// so the objects of a folder are adjacent. Objects outside of those folders are verified one by one.
func verifyLocalRuns(ctx context.Context, s store.Store) (runs int, findings []log.Finding, _ error) {
	lastCheckedRun := ""
	for object, err := range s.List(ctx, store.RunsPrefix, "") {
		if err != nil {
			return 0, nil, err
		}
		switch run, _, inFolder := strings.Cut(strings.TrimPrefix(object.Name, store.RunsPrefix), "/"); {
		case strings.HasSuffix(object.Name, journal.LockSuffix): // a lock is not part of the saved data
		case !inFolder, strings.HasPrefix(object.Name, journal.IndexPrefix):
			err := jobdata.Verify(ctx, s, object.Name)
			if d, ok := errors.AsType[*store.DamageError](err); ok {
				findings = append(findings, log.Finding{Object: d.Object, Problem: d.Problem})
			} else if err != nil && !errors.Is(err, store.ErrMissing) {
				return 0, nil, err
			}
		case run != lastCheckedRun:
			report, err := coordinator.CheckStore(ctx, store.WithPrefix(s, store.RunsPrefix+run))
			if err != nil {
				return 0, nil, fmt.Errorf("%s: %w", store.RunsPrefix+run, err)
			}
			for _, f := range report.Findings {
				findings = append(findings, log.Finding{Object: store.RunsPrefix + run + "/" + f.Object, Problem: f.Problem})
			}
			runs++
			lastCheckedRun = run
		}
	}
	return runs, findings, nil
}

// verifyBookmarks looks for damage in a store's bookmarks. It returns the number of bookmarks, and the problems
// that it found.
func verifyBookmarks(ctx context.Context, s store.Store) (count int, findings []log.Finding, _ error) {
	all, err := bookmark.List(ctx, s)
	for _, b := range all {
		if err := bookmark.Verify(ctx, s, b.GetId()); store.IsUnreadable(err) {
			findings = append(findings, log.Finding{Object: bookmark.RootPrefix + b.GetId(), Problem: err.Error()})
		} else if err != nil && !errors.Is(err, bookmark.ErrConcurrentChange) {
			return 0, nil, err
		}
	}
	return len(all), findings, err
}

// storeCheckJSON is the output of `admin store check --json`.
type storeCheckJSON struct {
	LogName       string             `json:"log"`
	Term          uint64             `json:"term"`
	Leader        string             `json:"leader"`
	LastLogEntry  uint64             `json:"last"`
	LogEntryCount int                `json:"entries"`
	SnapshotCount int                `json:"snapshots"`
	IsRestorable  bool               `json:"readable"`
	LocalRunCount int                `json:"runs"`
	BookmarkCount int                `json:"bookmarks"`
	Problems      []storeProblemJSON `json:"findings"`
}

// storeProblemJSON describes a damaged or missing object of a store, in the output of `admin store check --json`.
type storeProblemJSON struct {
	Object  string `json:"object"`
	Problem string `json:"problem"`
}

func newStoreCheckJSON(r log.CheckReport, runs, bookmarks int) storeCheckJSON {
	v := storeCheckJSON{
		LogName:       r.LogName.String(),
		Term:          uint64(r.Term),
		Leader:        r.Leader,
		LastLogEntry:  uint64(r.LastEntry),
		LogEntryCount: r.EntryCount,
		SnapshotCount: r.SnapshotCount,
		IsRestorable:  r.IsRestorable,
		LocalRunCount: runs,
		BookmarkCount: bookmarks,
		Problems:      []storeProblemJSON{},
	}
	for _, f := range r.Findings {
		v.Problems = append(v.Problems, storeProblemJSON{Object: f.Object, Problem: f.Problem})
	}
	return v
}

// printStoreReport prints one line for each problem, and a last line with what was checked and the verdict.
func (a *app) printStoreReport(r log.CheckReport, runs, bookmarks int) error {
	for _, f := range r.Findings {
		line := view.Sanitize(f.String())
		if f.Job != "" {
			line += " (job " + f.Job + ")"
		}
		if err := a.printf("%s\n", line); err != nil {
			return err
		}
	}

	var checked []string
	if r.EntryCount+r.SnapshotCount > 0 {
		checked = append(checked, fmt.Sprintf("log %s: %d entries up to %d, %d snapshots, term %d of %s",
			r.LogName, r.EntryCount, r.LastEntry, r.SnapshotCount, r.Term, cmp.Or(view.Sanitize(r.Leader), "nobody")))
	}
	if bookmarks > 0 {
		checked = append(checked, view.FormatCount(int64(bookmarks), "bookmark", "bookmarks"))
	}
	if runs > 0 || checked == nil {
		checked = append(checked, view.FormatCount(int64(runs), "job", "jobs")+" of run --store")
	}

	return a.printf("%s: %s\n", strings.Join(checked, "; "), storeVerdict(r))
}

// storeVerdict says what the most serious of a report's findings means for the user.
func storeVerdict(r log.CheckReport) string {
	hasFindingUnder := func(prefix string) bool {
		return slices.ContainsFunc(r.Findings, func(f log.Finding) bool { return strings.HasPrefix(f.Object, prefix) })
	}
	switch {
	case !r.IsRestorable:
		return "a coordinator can't serve this store: restore a backup"
	case hasFindingUnder(jobdata.RootPrefix), hasFindingUnder(store.RunsPrefix):
		return "the store is still usable, but jobs that need these objects will fail: submit them again"
	case hasFindingUnder(bookmark.RootPrefix):
		return "the store is still usable, but jobs can't continue from these bookmarks: restore them from a backup"
	case len(r.Findings) > 0:
		return "all jobs are intact, because a coordinator doesn't need these objects: check the disk or bucket that damaged them"
	}
	return "no problems found"
}

// prepareRestoredStore pauses the unfinished jobs of a restored backup, and renames its log. It fails if the log is
// unreadable. Unless --force is set, it also fails if the coordinator that wrote the log is still running, because
// the store may then be the original and not a backup.
func (a *app) prepareRestoredStore(ctx context.Context, s store.Store, force bool) error {
	report, err := coordinator.CheckLog(ctx, s)
	if err != nil {
		return failureError(err)
	}
	if !report.IsRestorable {
		return failureError(errors.New("a coordinator can't serve this store: use another backup; millrace admin store check lists the damage"))
	}

	if !force && report.Leader != "" {
		if conn, err := net.DialTimeout("tcp", report.Leader, time.Second); err == nil {
			conn.Close()
			return failureError(fmt.Errorf("the coordinator at %s wrote this log and is still running; if this store is a copy, add --force", view.Sanitize(report.Leader)))
		}
	}

	name, paused, err := coordinator.PrepareRestoredStore(ctx, s)
	if err != nil {
		return failureError(err)
	}

	advice := bansLostInRestoreAdvice
	if paused > 0 {
		advice = fmt.Sprintf(resumeAfterRestoreAdvice, view.FormatCount(int64(paused), "unfinished job is", "unfinished jobs are")) + advice
	}
	if a.wantsJSON {
		fmt.Fprint(a.stderr, advice)
		return a.printJSON(map[string]any{"log": name.String(), "paused": paused})
	}
	return a.printf("the log is %s now: start the coordinators with this store, and see millrace list for the new job IDs\n%s", name, advice)
}
