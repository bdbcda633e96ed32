package cli

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// This file resolves a job's name or key to its ID. Both are searched among the local runs and on the cluster. The
// submission records, which `millrace submit` saves for the jobs that it sends to a cluster, identify further jobs as
// the user's own.

// jobIDPattern matches the ID of a run or of a cluster's job. It also matches some names, such as daily-1.
var jobIDPattern = regexp.MustCompile(`^([a-z0-9]{5}|[a-z0-9]{8})-[0-9]+$`)

// commandsNeedingUnfinishedJob lists the commands that change a job while it runs. For them, a name means the only live
// job of that name, even if a newer one has ended.
var commandsNeedingUnfinishedJob = []string{"cancel", "pause", "resume", "update"}

// resolveJobID returns the ID of the job that an argument refers to: an ID, or the name or key of one of the user's
// jobs. If several jobs have that name, disambiguateJobName chooses one. An argument that looks like an ID, such as
// daily-1, counts as a name only if this machine has started a job with that name, and no job has that ID.
func (l *jobLocator) resolveJobID(ctx context.Context, idOrName string) (string, error) {
	isID := jobIDPattern.MatchString(idOrName)
	if isID && l.hasJournal(ctx, idOrName) {
		return idOrName, nil
	}
	jobs, submissions := l.findJournalsByName(ctx, idOrName)
	if isID && (len(jobs)+len(submissions) == 0 || l.clusterHasJob(ctx, idOrName)) {
		return idOrName, nil
	}

	// If the cluster is down, the local runs are enough, unless a submission record shows that the job may be on the
	// cluster.
	own, others, err := l.findClusterJobsByName(ctx, idOrName, submissions)
	canIgnoreCluster := l.isOptionalClusterDown(err) && len(submissions) == 0
	jobs = append(jobs, own...)
	switch {
	case canIgnoreCluster && len(jobs) == 0 && l.userHasCluster(err):
		return "", failureError(fmt.Errorf("no run on this machine has the ID, name or key %.80q (see millrace list), and %w", idOrName, err))
	case err != nil && !canIgnoreCluster:
		return "", err
	case len(jobs) > 0:
		return l.disambiguateJobName(idOrName, jobs)
	case len(others) > 0:
		return "", failureError(nameNotOwnedError(idOrName, others[0]))
	}
	return "", failureError(rpc.Errorf(api.NotFound,
		"there is no job %.80s: none has this ID or name, and none of yours has this key; millrace list shows the jobs", idOrName))
}

// nameNotOwnedError returns the error for a name that matches only a job that isn't the user's own. That job may have
// no owner at all, because a client of a cluster without TLS needn't name one.
func nameNotOwnedError(name string, job *pb.Job) error {
	ownership := "has no owner"
	if job.GetUser() != "" {
		ownership = "belongs to " + view.Sanitize(job.GetUser())
	}
	return rpc.Errorf(api.NotFound, "you have no job named %.80q: the job with that name %s; to select it, give its ID, %s",
		name, ownership, view.Sanitize(job.GetId()))
}

func (l *jobLocator) hasJournal(ctx context.Context, id string) bool {
	_, err := l.readJournal(ctx, id)
	return !errors.Is(err, journal.ErrNotFound)
}

// clusterHasJob reports whether the cluster answers, and has a job with this ID.
func (l *jobLocator) clusterHasJob(ctx context.Context, id string) bool {
	if !l.searchesCluster() {
		return false
	}
	conn, err := l.connectToCluster(ctx)
	if err != nil {
		return false
	}
	_, err = conn.Get(ctx, id)
	return err == nil
}

// hasNameOrTitle reports whether name is the job's name, or the title that `millrace list` shows in place of a name.
func hasNameOrTitle(job *pb.Job, name string) bool {
	return name != "" && (job.GetName() == name || job.GetTitle() == name)
}

// findJournalsByName returns the local runs, and the submission records of cluster jobs, that have the given name or
// key.
func (l *jobLocator) findJournalsByName(ctx context.Context, name string) (runs []*pb.Job, submissions []*journal.Journal) {
	if l.journals == nil || name == "" {
		return nil, nil
	}
	for found, err := range l.journals.All(ctx) {
		switch {
		case err != nil, found.GetKey() != name && !hasNameOrTitle(found.GetJob(), name): // unreadable, or another job
		case !isLocalRun(found):
			submissions = append(submissions, found)
		case !l.hasServerFlag:
			runs = append(runs, found.GetJob())
		}
	}
	return runs, submissions
}

// findClusterJobsByName returns the cluster's jobs that have the given name or key, separated into the user's own and
// those of other users. A job that was submitted from this machine always counts as the user's own.
func (l *jobLocator) findClusterJobsByName(
	ctx context.Context, name string, submissions []*journal.Journal,
) (own, others []*pb.Job, _ error) {
	if !l.searchesCluster() {
		return nil, nil, nil
	}
	conn, err := l.connectToCluster(ctx)
	if err != nil {
		return nil, nil, err
	}
	jobs, _, err := conn.listNewestJobs(ctx, &pb.ListJobsRequest{Search: name}, maxJobsPerPage)
	if err != nil {
		return nil, nil, err
	}

	// The search doesn't cover keys, so fetch the jobs that match only by the key in their submission record.
	submittedHere := map[string]bool{}
	for _, submission := range submissions {
		id := submission.GetJob().GetId()
		submittedHere[id] = true
		if submission.GetKey() != name || hasNameOrTitle(submission.GetJob(), name) {
			continue // the search has found it
		}
		if job, err := conn.Get(ctx, id); err == nil {
			own = append(own, job)
		} else if api.CodeOf(err) != api.NotFound {
			return nil, nil, conn.wrapRPCError(ctx, err)
		}
	}

	user := conn.userName()
	for _, job := range jobs {
		switch {
		case !hasNameOrTitle(job, name): // the search also matches substrings, IDs and users
		case submittedHere[job.GetId()], job.GetUser() == user:
			own = append(own, job)
		default:
			others = append(others, job)
		}
	}
	if len(own) > 0 {
		return own, others, nil
	}

	// A job that was submitted from elsewhere has no submission record, but the cluster knows its key. Without TLS, that
	// job may have no owner, in which case the user is shown its ID.
	for _, owner := range []string{user, ""} {
		job, err := conn.GetByKey(ctx, name, owner)
		switch code := api.CodeOf(err); {
		case code == api.NotFound, code == api.Invalid: // a name may be too long for a key
		case err != nil:
			return nil, nil, conn.wrapRPCError(ctx, err)
		case job.GetUser() == user:
			return []*pb.Job{job}, others, nil
		default:
			others = append(others, job)
		}
	}
	return own, others, nil
}

// userName returns the name in the connection's certificate, or the login name if there is none.
func (conn *connection) userName() string {
	if conn.tls.IsSet() {
		if cert, err := identity.OpenCertReloader(conn.tls); err == nil {
			return cert.CommonName()
		}
	}
	return osUserName()
}

// disambiguateJobName returns the ID of the newest of the jobs that share a name. For the commands in
// commandsNeedingUnfinishedJob, it prefers an unfinished job, and fails if there are several.
func (l *jobLocator) disambiguateJobName(name string, jobs []*pb.Job) (string, error) {
	slices.SortStableFunc(jobs, func(a, b *pb.Job) int { return b.GetSubmitted().AsTime().Compare(a.GetSubmitted().AsTime()) })
	var live []string
	for _, job := range jobs {
		if isUnfinished(job) && l.prefersUnfinishedJob {
			live = append(live, job.GetId())
		}
	}

	switch {
	case len(live) > 1:
		return "", usageErrorf("%d live jobs are named %.80q: select one or more of them by ID: %s", len(live), name, strings.Join(live, " "))
	case len(live) == 1:
		return live[0], nil
	case len(jobs) > 1:
		fmt.Fprintf(l.app.stderr, "millrace: the newest of the %d jobs named %.80q is %s\n", len(jobs), name, view.Sanitize(jobs[0].GetId()))
	}
	return jobs[0].GetId(), nil
}
