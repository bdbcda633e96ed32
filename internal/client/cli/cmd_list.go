package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// This file implements `millrace list`, which merges two lists: the local runs in this machine's journals, and the jobs
// of the cluster. Many users have no cluster, so an unreachable coordinator is an error only if a flag or setting names
// it. Otherwise the command lists the local runs, and warns only if there is a sign that the user does have a cluster.

// maxJobsPerPage is the maximum number of jobs that a coordinator lists in one response.
const maxJobsPerPage = 1000

func (a *app) listCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "list", Short: "List jobs, newest first", Aliases: []string{"ls", "jobs", "history"}, SuggestFor: []string{"bookmarks"},
		Long: `List your runs on this machine and the jobs of the cluster, newest first. With
--server or --store, only the jobs of that cluster or store are listed.`,
		Example: "  millrace list\n  millrace list --bookmarks\n  millrace list --user anna --live\n  millrace list --live --json | jq -r '.jobs[].id'",
		Args:    rejectUnknownSubcommand,
	}

	limit := cmd.Flags().IntP("limit", "n", 100, "list the newest `N` jobs, up to 1000, and all older ones that have not ended")
	filter := &pb.ListJobsRequest{}
	flags := cmd.Flags()
	flags.StringVar(&filter.User, "user", "", "list only the jobs of the user with this `name`")
	flags.BoolVar(&filter.Live, "live", false, "list only jobs that have not ended")
	flags.BoolVar(&filter.Ended, "ended", false, "list only jobs that have ended")
	flags.Var(stateFlag[pb.JobState]{&filter.State}, "state", "list only jobs in this `state`, such as failed, or partial for a job with failed invocations or bad records")
	flags.StringVar(&filter.Search, "search", "", "list only jobs with this `text` in their ID, name or user, or as their state")
	flags.BoolVar(&filter.WithBadRecords, "bad", false, "list only jobs that have dead letters")
	flags.Uint32Var(&filter.Skip, "skip", 0, "leave out the newest `N` jobs that match")
	bookmarks := flags.Bool("bookmarks", false, "instead of jobs, list bookmarks: the saved progress of incremental jobs and streams")
	for _, ofJobs := range []string{"limit", "live", "ended", "state", "bad", "skip"} {
		cmd.MarkFlagsMutuallyExclusive("bookmarks", ofJobs)
	}

	return a.asJobLocatorCommand(cmd, func(ctx context.Context, locator *jobLocator, _ []string) error {
		if *bookmarks {
			return locator.listBookmarks(ctx, filter)
		}
		if *limit < 1 || *limit > maxJobsPerPage {
			return usageErrorf("--limit is %d, but must be from 1 to 1000", *limit)
		}

		filter.PageSize = uint32(*limit)
		jobs, isTruncated, err := locator.listJobs(ctx, filter)
		defer locator.warnIfClusterDown(err, "runs")
		if locator.canListWithoutCluster(err) {
			err = nil
		}
		if err != nil && len(jobs) == 0 {
			return err
		}

		if isTruncated {
			// These notes are deferred so that they appear below the list.
			defer fmt.Fprintf(a.stderr, "millrace: older jobs are left out: --skip %d lists them\n", filter.Skip+filter.PageSize)
		}
		if filter.State == pb.JobState_JOB_STATE_FAILED && err == nil {
			defer locator.warnIfPartialJobsOmitted(ctx, filter)
		}

		if a.wantsJSON {
			return cmp.Or(a.printJSON(&pb.ListJobsResponse{Jobs: jobs}), err)
		}
		return cmp.Or(a.printTable(view.JobTableWithLocation(jobs, localRunIDPattern.MatchString, time.Now())), err)
	})
}

// warnIfPartialJobsOmitted warns that a list of failed jobs leaves out the partial jobs, if there are any. A partial
// job has finished, but with failed invocations or bad records.
func (l *jobLocator) warnIfPartialJobsOmitted(ctx context.Context, failed *pb.ListJobsRequest) {
	filter := &pb.ListJobsRequest{State: pb.JobState_JOB_STATE_PARTIAL, User: failed.User, Search: failed.Search, PageSize: 1}
	if jobs, _, _ := l.listJobs(ctx, filter); len(jobs) > 0 {
		fmt.Fprintln(l.app.stderr, "millrace: jobs that finished with failed invocations or bad records are left out: --state partial lists them")
	}
}

// isOptionalClusterDown reports whether an error can be ignored: the cluster is down, and the user didn't ask for it
// with --server.
func (l *jobLocator) isOptionalClusterDown(err error) bool {
	return err != nil && l.isClusterDown(err) && !l.hasServerFlag
}

// canListWithoutCluster reports whether a listing may succeed although the cluster has returned err. It must fail if a
// setting names the cluster, because a script would otherwise conclude that the cluster has no jobs.
func (l *jobLocator) canListWithoutCluster(err error) bool {
	return l.isOptionalClusterDown(err) && !l.isServerConfigured
}

// warnIfClusterDown prints a warning if err means that the user's cluster is down. The warning says that only this
// machine's items, such as jobs, are listed.
func (l *jobLocator) warnIfClusterDown(err error, items string) {
	if l.canListWithoutCluster(err) && l.userHasCluster(err) {
		reason, _, _ := strings.Cut(err.Error(), "\n")
		fmt.Fprintf(l.app.stderr, "millrace: only the %s of this machine are listed: %s\n", items, view.Sanitize(reason))
	}
}

// userHasCluster reports whether the user has a cluster, although a call has failed with err. The signs are an address
// from a setting, a login or `millrace up`, an answer from a standby, and a job that this machine has submitted.
func (l *jobLocator) userHasCluster(err error) bool {
	triedDefaultAddr := l.clusterConn != nil && l.clusterConn.isDefaultAddr
	return !triedDefaultAddr || l.sawClusterSubmission || api.CodeOf(err) == api.NotLeader
}

// isClusterDown reports whether an error means that the user has no working cluster. It returns false for wrong
// credentials.
func (l *jobLocator) isClusterDown(err error) bool {
	if errors.Is(err, errCoordinatorUnreachable) {
		text := err.Error() // inspect the text, because gRPC doesn't keep the original error
		return !strings.Contains(text, "tls: ") && !strings.Contains(text, "certificate")
	}
	isAnotherUsers := l.clusterConn != nil && l.clusterConn.isDefaultAddr && isOtherUsersServer(err)
	return errors.Is(err, errOwnClusterCrashed) || isAnotherUsers || api.CodeOf(err) == api.NotLeader
}

// listJobs returns one page of jobs from this machine and from the cluster, newest first. The first page includes all
// unfinished jobs. If one of the two sources fails, listJobs returns the error together with the jobs that it has
// found.
func (l *jobLocator) listJobs(ctx context.Context, filter *pb.ListJobsRequest) (page []*pb.Job, isTruncated bool, err error) {
	skip := int(filter.Skip)
	end := skip + int(filter.PageSize)
	runs, runsErr := l.listLocalRuns(ctx, filter, end+1) // one more, to find out whether the page is the last
	jobs, isTruncated, clusterErr := l.listClusterJobs(ctx, filter, end)

	// Merge the two lists without reordering either, so that pages don't overlap.
	for i := 0; len(runs)+len(jobs) > 0; i++ {
		next := &jobs
		if len(jobs) == 0 || len(runs) > 0 && runs[0].GetSubmitted().AsTime().After(jobs[0].GetSubmitted().AsTime()) {
			next = &runs
		}
		switch job := (*next)[0]; {
		case i < skip: // on an earlier page
		case i < end, skip == 0 && isUnfinished(job):
			page = append(page, job)
		default:
			isTruncated = true
		}
		*next = (*next)[1:]
	}
	return page, isTruncated, cmp.Or(runsErr, clusterErr)
}

// listLocalRuns returns the newest n local runs that match a filter. It appends any older matching runs that are still
// in progress.
func (l *jobLocator) listLocalRuns(ctx context.Context, filter *pb.ListJobsRequest, n int) (jobs []*pb.Job, err error) {
	if !l.searchesLocalRuns() {
		return nil, nil
	}

	seen := map[string]bool{}
	user := osUserName()
	add := func(found *journal.Journal) {
		l.sawClusterSubmission = l.sawClusterSubmission || !isLocalRun(found)
		job := found.GetJob()
		job.User = cmp.Or(job.User, user)
		if isLocalRun(found) && !seen[job.GetId()] && view.MatchesFilter(filter, job) {
			jobs = append(jobs, job)
			seen[job.GetId()] = true
		}
	}

	running, err := l.journals.ListRunning(ctx)
	for found, readErr := range l.journals.All(ctx) {
		if len(jobs) >= n || filter.Live || ctx.Err() != nil {
			break
		}
		err = cmp.Or(err, readErr)
		if readErr == nil {
			add(found)
		}
	}
	for _, found := range running {
		add(found)
	}
	if err != nil {
		err = failureError(fmt.Errorf("list the runs of this machine: %w", err))
	}
	return jobs, err
}

// listClusterJobs is like listLocalRuns, but lists the cluster's jobs. It also reports whether more jobs match.
func (l *jobLocator) listClusterJobs(ctx context.Context, filter *pb.ListJobsRequest, n int) (jobs []*pb.Job, isTruncated bool, err error) {
	if !l.searchesCluster() {
		return nil, false, nil
	}
	conn, err := l.connectToCluster(ctx)
	if err != nil {
		return nil, false, err
	}
	return conn.listNewestJobs(ctx, filter, n)
}

// listNewestJobs returns the newest n jobs that match a filter, and reports whether more jobs match. The caller applies
// filter.Skip. If that is 0, the result also includes up to maxJobsPerPage older jobs that have not ended.
func (conn *connection) listNewestJobs(
	ctx context.Context, filter *pb.ListJobsRequest, n int,
) (jobs []*pb.Job, isTruncated bool, err error) {
	request := proto.CloneOf(filter)
	request.Skip = 0
	matching := 0
	for len(jobs) < n {
		request.PageSize = uint32(min(n-len(jobs), maxJobsPerPage))
		page, err := conn.Page(ctx, request)
		if err != nil {
			return nil, false, conn.wrapRPCError(ctx, err)
		}
		jobs = append(jobs, page.GetJobs()...)
		matching = int(page.GetMatching())
		request.PageToken = page.GetNextPageToken()
		if request.PageToken == "" {
			return jobs, false, nil
		}
	}

	if filter.Skip > 0 {
		return jobs, true, nil
	}

	// Continue after the last page, but only with unfinished jobs.
	request.Live = true
	request.PageSize = maxJobsPerPage
	older, err := conn.Find(ctx, request)
	if err != nil {
		return nil, false, conn.wrapRPCError(ctx, err)
	}
	jobs = append(jobs, older...)
	return jobs, matching > len(jobs), nil
}

// stateFlag is a flag whose value is the state of a job or a worker.
type stateFlag[S interface {
	~int32
	protoreflect.Enum
}] struct{ state *S }

// String returns the state's name.
func (f stateFlag[S]) String() string { return jobspec.EnumShortName(*f.state) }

// Type names the kind of value.
func (f stateFlag[S]) Type() string { return "string" }

// Set parses a state's name.
func (f stateFlag[S]) Set(name string) error {
	states := (*f.state).Descriptor()
	for i := range states.Values().Len() {
		if state := S(states.Values().Get(i).Number()); strings.EqualFold(jobspec.EnumShortName(state), name) {
			*f.state = state
			return nil
		}
	}
	return fmt.Errorf("use one of %s", strings.Join(jobspec.EnumShortNames(states), ", "))
}
