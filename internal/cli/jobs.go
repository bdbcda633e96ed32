package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

// maxListed is how many jobs a coordinator lists in one answer.
const maxListed = 1000

func (a *app) listCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "list", Short: "List jobs, newest first", Aliases: []string{"ls", "jobs"},
		Example: "  millrace list\n  millrace list --user anna --live\n  millrace list --json | jq -r '.[] | select(.state == \"running\").id'",
		Args:    cobra.NoArgs,
	}
	o := addClientFlags(cmd)
	limit := cmd.Flags().IntP("limit", "n", 100, "list at most `N` jobs, up to 1000")
	user := cmd.Flags().String("user", "", "list only the jobs of the user with this `name`")
	live := cmd.Flags().Bool("live", false, "list only jobs that have not ended")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if *limit < 1 || *limit > maxListed {
			return usage("--limit is %d, but must be from 1 to 1000", *limit)
		}
		return a.withConnection(cmd.Context(), o, func(conn *connection) error {
			jobs, err := conn.Find(cmd.Context(), &pb.ListJobsRequest{Limit: uint32(*limit), User: *user, Live: *live})
			if err != nil {
				return conn.callError(cmd.Context(), err)
			}
			return a.tellJobs(jobs, time.Now())
		})
	}
	return cmd
}

func (a *app) tellJobs(jobs []*pb.Job, now time.Time) error {
	if a.json {
		return a.printJSON(views(jobs, viewJob))
	}
	return a.printTable(jobTable(jobs, now))
}

func jobTable(jobs []*pb.Job, now time.Time) *view.Table {
	t := &view.Table{Columns: []view.Column{
		{Title: "ID"}, {Title: "NAME", Optional: 2}, {Title: "USER", Optional: 6}, {Title: "STATE"}, {Title: "DONE", Right: true},
		{Title: "BATCHES", Optional: 4, Right: true}, {Title: "RECORDS", Optional: 5, Right: true},
		{Title: "RETRIES", Optional: 7, Right: true}, {Title: "TIME", Optional: 3, Right: true}, {Title: "SUBMITTED", Optional: 8},
	}}
	for _, job := range jobs {
		batches, records, retries, elapsed := "-", "-", "-", "-" // of somebody else's, which tells nothing more
		stats := job.GetStats()
		if stats != nil {
			batches, records, retries = view.Grouped(stats.GetBatchesDone()), view.Grouped(stats.GetCounters().GetRecordsIn()), view.Grouped(stats.GetRetries())
			elapsed = view.Duration(stats.GetElapsed().AsDuration())
		}
		t.Add(job.GetId(), job.GetName(), job.GetUser(), view.JobState(job), percent(stats), batches, records, retries, elapsed,
			ago(job.GetSubmitted().AsTime(), now))
	}
	return t
}

func percent(stats *pb.JobStats) string {
	if stats.GetPositionsTotal() == 0 {
		return "-"
	}
	return fmt.Sprintf("%d%%", 100*stats.GetPositionsDone()/stats.GetPositionsTotal())
}

// ago is how long ago something was, in its largest unit.
func ago(at, now time.Time) string {
	d := max(now.Sub(at), 0)
	switch {
	case d < time.Minute:
		return fmt.Sprintf("%ds ago", d/time.Second)
	case d < time.Hour:
		return fmt.Sprintf("%dm ago", d/time.Minute)
	case d < 24*time.Hour:
		return fmt.Sprintf("%dh ago", d/time.Hour)
	}
	return fmt.Sprintf("%dd ago", d/(24*time.Hour))
}

// jobCommand makes a command that does something to jobs by their identifiers.
func (a *app) jobCommand(use, short, long, example string, do func(context.Context, *connection, string) error) *cobra.Command {
	cmd := &cobra.Command{
		Use: use + " ID…", Short: short, Long: long, Example: example, Args: oneOrMore("which jobs?" + listsJobs),
	}
	return a.connected(cmd, func(ctx context.Context, conn *connection, ids []string) error {
		return eachJob(ctx, conn, ids, do)
	})
}

// What is asked where no job was given, and where identifiers come from.
const (
	whichJob  = "which job? Give a job ID from millrace list"
	listsJobs = " Give job IDs from millrace list"
)

// exactlyOne wants one argument, and asks for it.
func exactlyOne(question string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch len(args) {
		case 0:
			return usage("%s\nSee: %s --help", question, cmd.CommandPath())
		case 1:
			return nil
		}
		return usage("%s takes one argument, but got %s\nSee: %s --help", cmd.Name(), strings.Join(args, " "), cmd.CommandPath())
	}
}

// oneOrMore wants at least one argument, and asks for it.
func oneOrMore(question string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return usage("%s\nSee: %s --help", question, cmd.CommandPath())
		}
		return nil
	}
}

// eachJob does it to each job. One that fails does not keep it from the others.
func eachJob(ctx context.Context, conn *connection, ids []string, do func(context.Context, *connection, string) error) error {
	var faults []error
	status := statusDone
	for _, id := range ids {
		if err := do(ctx, conn, id); err != nil {
			told := conn.callError(ctx, err)
			var f *exitError
			if errors.As(told, &f) {
				status = max(status, f.status)
			}
			faults = append(faults, told)
		}
	}
	if len(faults) == 0 {
		return nil
	}
	return &exitError{max(status, statusFailed), errors.Join(faults...)}
}

func (a *app) pauseCommand() *cobra.Command {
	return a.jobCommand("pause", "Pause jobs",
		"Pause jobs until you resume them. Running batches finish, and no new ones start.",
		"  millrace pause k3x9a-7",
		func(ctx context.Context, conn *connection, id string) error {
			job, err := conn.Pause(ctx, id)
			return a.tellChanged(job, err)
		})
}

func (a *app) resumeCommand() *cobra.Command {
	return a.jobCommand("resume", "Resume paused jobs", "Resume paused jobs.", "  millrace resume k3x9a-7",
		func(ctx context.Context, conn *connection, id string) error {
			job, err := conn.Resume(ctx, id)
			return a.tellChanged(job, err)
		})
}

func (a *app) removeCommand() *cobra.Command {
	return a.jobCommand("rm", "Remove ended jobs and their stored results",
		"Remove ended jobs and their stored results. Their output files are kept.",
		"  millrace rm k3x9a-7\n  millrace list --json | jq -r '.[] | select(.state == \"failed\").id' |\n    xargs millrace rm",
		func(ctx context.Context, conn *connection, id string) error {
			if err := conn.Remove(ctx, id); err != nil {
				return err
			}
			if a.json {
				return a.printJSONLine(map[string]any{"id": id, "removed": true})
			}
			return a.print("%s removed\n", id)
		})
}

// tellChanged tells how a job is after something was done to it.
func (a *app) tellChanged(job *pb.Job, err error) error {
	switch {
	case err != nil:
		return err
	case a.json:
		return a.printJSONLine(viewJob(job))
	}
	return a.print("%s %s\n", job.GetId(), view.JobState(job))
}

func (a *app) getCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "get ID", Short: "Show a job's status",
		Long: `Show a job's state, its statistics, and why it is waiting or has failed. Batches
that ran again because their output was lost are counted separately.

--leases lists the running batches, oldest first, each with its worker, its
input, and its elapsed, typical and remaining time.`,
		Example: "  millrace get k3x9a-7\n  millrace get --json k3x9a-7 | jq .retries\n  millrace get --leases k3x9a-7",
		Args:    exactlyOne(whichJob),
	}
	leases := cmd.Flags().Bool("leases", false, "list the running batches")
	return a.connected(cmd, func(ctx context.Context, conn *connection, args []string) error {
		if *leases {
			running, err := conn.Running(ctx, args[0])
			if err != nil {
				return conn.callError(ctx, err)
			}
			return a.tellRunning(running)
		}
		job, err := conn.Get(ctx, args[0])
		if err != nil {
			return conn.callError(ctx, err)
		}
		return a.tellJob(job, conn.waitReasons(ctx, job))
	})
}

// waitReasons is why a job waits, as far as that can be told.
func (conn *connection) waitReasons(ctx context.Context, job *pb.Job) []string {
	if api.Ended(job.GetState()) {
		return nil
	}
	told, err := conn.Explain(ctx, job.GetId())
	if err != nil {
		return nil
	}
	return told.GetWaiting()
}

// tellJob tells of one job.
func (a *app) tellJob(job *pb.Job, waiting []string) error {
	if a.json {
		v := viewJob(job)
		v.Waiting = waiting
		return a.printJSON(v)
	}
	return a.print("%s", jobReport(job, waiting))
}

// jobReport is a job for people, with why it failed and what was set aside.
func jobReport(job *pb.Job, waiting []string) string {
	var b strings.Builder
	b.WriteString(jobText(job, waiting))
	if job.GetState() == pb.JobState_JOB_STATE_FAILED {
		tellFailure(&b, job.GetFailure(), nil)
		suggestRetry(&b, job, nil)
	}
	view.WriteSetAside(&b, job.GetStats(), view.LettersHint(job))
	return b.String()
}

// jobText is a job for people: a line for each figure that says something.
func jobText(job *pb.Job, waiting []string) string {
	stats := job.GetStats()
	counters := stats.GetCounters()
	var b strings.Builder
	line := func(name, text string) { labelled(&b, name, text) }
	line("job", job.GetId())
	line("name", job.GetName())
	line("user", job.GetUser())
	line("state", view.JobState(job))
	for _, reason := range waiting {
		if stats.GetStatus() == "" {
			line("waits", reason)
		}
	}
	line("submitted", job.GetSubmitted().AsTime().Local().Format(time.DateTime))
	if job.GetFinishBy() != nil {
		line("finish by", job.GetFinishBy().AsTime().Local().Format(time.DateTime))
	}
	if job.GetEnded() != nil {
		line("ended", job.GetEnded().AsTime().Local().Format(time.DateTime))
	}
	line("time", timeLine(stats))
	if stats.GetPositionsTotal() > 0 {
		line("input", fmt.Sprintf("%s done: %s, %s", percent(stats), view.Count(counters.GetRecordsIn(), "record", "records"), view.Size(counters.GetBytesIn())))
		line("batches", batchLine(stats))
	}
	line("stream", stats.GetStatus())
	line("slots", strings.Join(slotTimes(stats.GetSlotTime()), ", "))
	if stats.GetBatchesDone() > 0 {
		line("speed", fmt.Sprintf("%s records/s per batch, batch size %s, delay time %s", view.Compact(stats.GetRecordsPerSecond()),
			view.Count(int64(stats.GetBatchRecords()), "record", "records"), view.Duration(stats.GetDelayTime().AsDuration())))
		line("output", fmt.Sprintf("%s, %s", view.Count(counters.GetRecordsOut(), "record", "records"), view.Size(counters.GetBytesOut())))
	}
	var counted []string
	for _, name := range slices.Sorted(maps.Keys(counters.GetCustom())) {
		counted = append(counted, name+" "+view.Grouped(counters.GetCustom()[name]))
	}
	line("counted", strings.Join(counted, ", "))
	line("result", keptLine(job))
	for _, note := range job.GetNotes() {
		line("note", note)
	}
	return b.String()
}

// labelled writes a line with a name and a text; nothing for no text.
func labelled(to io.Writer, name, text string) {
	if text != "" {
		fmt.Fprintf(to, "%-10s%s\n", name, view.Plain(text))
	}
}

func timeLine(stats *pb.JobStats) string {
	text := view.Duration(stats.GetElapsed().AsDuration())
	if left := stats.GetRemaining(); left != nil {
		text += ", " + left.AsDuration().Round(time.Second).String() + " left"
	}
	return text
}

// batchLine counts the batches, and lists retries separately.
func batchLine(stats *pb.JobStats) string {
	text := view.Grouped(stats.GetBatchesDone()) + " done"
	for _, more := range []struct {
		n    int64
		what string
	}{
		{stats.GetBatchesRunning(), "running"}, {stats.GetRetries(), "retried"},
		{stats.GetWasted(), "discarded"},
	} {
		if more.n > 0 {
			text += ", " + view.Grouped(more.n) + " " + more.what
		}
	}
	return text
}

// keptLine says where a result is, and how long it stays.
func keptLine(job *pb.Job) string {
	if !job.GetKept() || job.GetState() != pb.JobState_JOB_STATE_DONE {
		return ""
	}
	text := "kept"
	if job.GetExpires() != nil {
		text += " until " + job.GetExpires().AsTime().Local().Format(time.DateTime)
	}
	if n := job.GetResultBytes(); n > 0 {
		text += ", " + view.Size(n) + " (without uploads and dead letters)"
	}
	return text
}
