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

// This file finds the job that the user means by a name or a key.

// anyID matches the ID of a run or of a cluster's job. It also matches some names, such as daily-1.
var anyID = regexp.MustCompile(`^([a-z0-9]{5}|[a-z0-9]{8})-[0-9]+$`)

// changesLiveJob lists the commands that change a job while it runs. For them, a name means the only live job of
// that name, even if a newer one has ended.
var changesLiveJob = []string{"cancel", "pause", "resume", "update"}

// idOf returns the ID of the job that a word stands for. The word is an ID, or the name or key of the user's jobs.
// Of several such jobs, idOf takes the newest. A word in the form of an ID counts as a name only if this machine
// has started a job of that name, and no job has that ID.
func (p *places) idOf(ctx context.Context, word string) (string, error) {
	isID := anyID.MatchString(word)
	if isID && p.hasJournal(ctx, word) {
		return word, nil
	}
	jobs, receipts := p.journalsNamed(ctx, word)
	if isID && (len(jobs)+len(receipts) == 0 || p.clusterHas(ctx, word)) {
		return word, nil
	}
	own, others, err := p.clusterJobsNamed(ctx, word, receipts)
	runsSuffice := p.isAbsent(err) && len(receipts) == 0
	jobs = append(jobs, own...)
	switch {
	case runsSuffice && len(jobs) == 0 && p.hasCluster(err):
		return "", failed(fmt.Errorf("no run on this machine has the ID, name or key %.80q (see millrace list), and %w", word, err))
	case err != nil && !runsSuffice:
		return "", err
	case len(jobs) > 0:
		return p.choose(word, jobs)
	case len(others) > 0:
		return "", failed(rpc.Errorf(api.NotFound, "you have no job named %.80q: for the one of %s, give its ID, %s",
			word, view.Plain(others[0].GetUser()), view.Plain(others[0].GetId())))
	}
	return "", failed(rpc.Errorf(api.NotFound, "there is no job %.80s: none has this ID or name, and this machine has started none with this key; millrace list shows the jobs", word))
}

func (p *places) hasJournal(ctx context.Context, id string) bool {
	if p.journals == nil {
		return false
	}
	_, err := p.journals.Find(ctx, id)
	return !errors.Is(err, journal.ErrNotFound)
}

// clusterHas reports whether the cluster answers, and has a job with this ID.
func (p *places) clusterHas(ctx context.Context, id string) bool {
	if p.store != "" {
		return false
	}
	conn, err := p.cluster(ctx)
	if err == nil {
		_, err = conn.Get(ctx, id)
	}
	return err == nil
}

// hasName reports whether a word is a job's name, or the title that millrace list shows in place of a name.
func hasName(job *pb.Job, word string) bool {
	return word != "" && (job.GetName() == word || job.GetTitle() == word)
}

// journalsNamed returns the runs, and the receipts of cluster jobs, that have a word as their name or key.
func (p *places) journalsNamed(ctx context.Context, word string) (runs []*pb.Job, receipts []*journal.Journal) {
	if p.journals == nil || word == "" {
		return nil, nil
	}
	for found, err := range p.journals.All(ctx) {
		switch {
		case err != nil, found.GetKey() != word && !hasName(found.GetJob(), word):
		case !isRun(found):
			receipts = append(receipts, found)
		case !p.namedServer:
			runs = append(runs, found.GetJob())
		}
	}
	return runs, receipts
}

// clusterJobsNamed returns the cluster's jobs that have a word as their name or key: the user's own, and those of
// other users. A coordinator doesn't list keys, so these come from the receipts.
func (p *places) clusterJobsNamed(ctx context.Context, word string, receipts []*journal.Journal) (own, others []*pb.Job, _ error) {
	if p.store != "" {
		return nil, nil, nil
	}
	conn, err := p.cluster(ctx)
	if err != nil {
		return nil, nil, err
	}
	jobs, _, err := conn.listNewestJobs(ctx, &pb.ListJobsRequest{Search: word}, maxListed)
	if err != nil {
		return nil, nil, err
	}
	submittedHere := map[string]bool{}
	for _, receipt := range receipts {
		id := receipt.GetJob().GetId()
		submittedHere[id] = true
		if receipt.GetKey() != word || hasName(receipt.GetJob(), word) {
			continue // the search has found it
		}
		if job, err := conn.Get(ctx, id); err == nil {
			own = append(own, job)
		} else if api.CodeOf(err) != api.NotFound {
			return nil, nil, conn.callError(ctx, err)
		}
	}
	user := conn.user()
	for _, job := range jobs {
		switch {
		case !hasName(job, word):
		case submittedHere[job.GetId()], job.GetUser() == user:
			own = append(own, job)
		default:
			others = append(others, job)
		}
	}
	return own, others, nil
}

// user returns the name in the connection's certificate, or the login name if there is none.
func (conn *connection) user() string {
	if conn.tls.Set() {
		if keeper, err := identity.OpenCertReloader(conn.tls); err == nil {
			return keeper.CommonName()
		}
	}
	return loginName()
}

// choose returns the ID of one of the jobs that share a name.
func (p *places) choose(name string, jobs []*pb.Job) (string, error) {
	slices.SortStableFunc(jobs, func(a, b *pb.Job) int { return b.GetSubmitted().AsTime().Compare(a.GetSubmitted().AsTime()) })
	var live []string
	for _, job := range jobs {
		if isLive(job) && p.wantsLive {
			live = append(live, job.GetId())
		}
	}
	switch {
	case len(live) > 1:
		return "", usage("%d live jobs are named %.80q: give the IDs that you mean, of %s", len(live), name, strings.Join(live, " "))
	case len(live) == 1:
		return live[0], nil
	case len(jobs) > 1:
		fmt.Fprintf(p.app.stderr, "millrace: the newest of the %d jobs named %.80q is %s\n", len(jobs), name, view.Plain(jobs[0].GetId()))
	}
	return jobs[0].GetId(), nil
}
