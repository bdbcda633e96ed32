package coordinator

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/identity"
)

// Access is what clients may do with the jobs of others, where certificates tell them
// apart. Operators may do everything, and so may who shares a group with a job's user.
type Access string

// The kinds of access.
const (
	AccessOwn  Access = "own"  // see that they are there, whose they are, and since when
	AccessRead Access = "read" // look at them, and read their results
	AccessAll  Access = "all"  // everything
)

func (a Access) check() error {
	if !slices.Contains([]Access{AccessOwn, AccessRead, AccessAll}, a) {
		return fmt.Errorf("coordinator: Access (--access) is %q; it must be own, read or all", a)
	}
	return nil
}

// action is what a call wants of a job.
type action uint8

const (
	toRead   action = iota // to look at it
	toTake                 // to read its result, which goes by that where it is not kept
	toChange               // to have it end, go on, or be forgotten
)

// jobOwners are whose jobs there are. They are asked by every call, and not only by the
// owner's goroutine.
type jobOwners struct {
	mu   sync.RWMutex
	jobs map[plan.JobID]ownership
}

// ownership is whose a job is.
type ownership struct {
	user   string
	groups []string
	once   bool // its result can be read once
}

func ownershipOf(s *plan.Settings) ownership { return ownership{s.User, s.Groups, s.Once} }

func (o *jobOwners) set(id plan.JobID, s *plan.Settings) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.jobs[id] = ownershipOf(s)
}

func (o *jobOwners) forget(id plan.JobID) {
	o.mu.Lock()
	defer o.mu.Unlock()
	delete(o.jobs, id)
}

func (o *jobOwners) of(id plan.JobID) (ownership, bool) {
	o.mu.RLock()
	defer o.mu.RUnlock()
	p, known := o.jobs[id]
	return p, known
}

// allows says whether a caller may do with a job what he wants. Without TLS nobody is told
// apart.
func (a Access) allows(ctx context.Context, owned ownership, act action) bool {
	who, secured := identity.PeerOf(ctx)
	switch {
	case !secured, a == AccessAll, who.Has(identity.Operator), who.Name == owned.user:
		return true
	case a == AccessRead && (act == toRead || act == toTake && !owned.once):
		return true
	}
	return slices.ContainsFunc(owned.groups, func(g string) bool { return slices.Contains(who.Groups, g) })
}

// permit refuses a call that wants more of a job than its caller may.
func (l *leader) permit(ctx context.Context, id plan.JobID, act action) error {
	owned, known := l.jobOwners.of(id)
	if !known {
		_, err := ask(ctx, l, func(answer func(struct{}, error)) { answer(struct{}{}, l.unknown(id)) })
		return err
	}
	if l.c.config.Access.allows(ctx, owned, act) {
		return nil
	}
	return api.Errorf(api.Forbidden, "job %s belongs to %s: ask them or an operator (the coordinator's --access is %s)",
		l.names.name(id), owned.user, l.c.config.Access)
}

// submitter is whose a new job is: the certificate says, where there is one.
func submitter(ctx context.Context, r *pb.SubmitJobRequest) (ownership, error) {
	who, secured := identity.PeerOf(ctx)
	switch {
	case !secured:
		return ownership{user: r.GetUser()}, nil
	case who.Name == "" || len(who.Name) > maxName:
		return ownership{}, api.Errorf(api.Forbidden, "the name in the certificate (CN) has %d bytes; a user name must have 1 to %d", len(who.Name), maxName)
	}
	return ownership{user: who.Name, groups: who.Groups}, nil
}

// publicView is what everybody may know of a job.
func publicView(j *pb.Job) *pb.Job {
	return &pb.Job{Id: j.GetId(), User: j.GetUser(), State: j.GetState(), Submitted: j.GetSubmitted(), Ended: j.GetEnded()}
}
