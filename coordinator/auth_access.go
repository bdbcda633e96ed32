package coordinator

import (
	"context"
	"fmt"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/rpc"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Access says what a client may do with other users' jobs. It applies only if the cluster uses certificates.
// Operators may always do everything, and so may clients that share a group with the job's owner.
type Access string

// The kinds of access.
const (
	AccessOwn  Access = "own"  // list other users' jobs, and see only their user, state and times
	AccessRead Access = "read" // view other users' jobs, and read their results
	AccessAll  Access = "all"  // do everything with other users' jobs
)

func (a Access) check() error {
	if !slices.Contains([]Access{AccessOwn, AccessRead, AccessAll}, a) {
		return fmt.Errorf("coordinator: Access (--access) is %q; it must be own, read or all", a)
	}
	return nil
}

// action is what a call wants to do with a job.
type action uint8

const (
	toRead   action = iota // view the job
	toTake                 // read the job's result, which consumes a read-once result
	toChange               // cancel, pause, retry or remove the job
)

// ownership says who owns a job.
type ownership struct {
	user   string
	groups []string
	once   bool // the job's result can be read only once
}

func ownershipOf(s *facts.Settings) ownership { return ownership{s.User, s.Groups, s.Once} }

// allows reports whether the caller may perform an action on a job. Without TLS, every caller may.
func (a Access) allows(ctx context.Context, owned ownership, act action) bool {
	caller, secured := identity.PeerOf(ctx)
	switch {
	case !secured, a == AccessAll, caller.Has(identity.Operator), caller.Name == owned.user:
		return true
	case a == AccessRead && (act == toRead || act == toTake && !owned.once):
		return true
	}
	return slices.ContainsFunc(owned.groups, func(g string) bool { return slices.Contains(caller.Groups, g) })
}

// allows reports whether the caller may perform an action on a job in the ledger. See Access.allows.
func (l *leader) allows(ctx context.Context, j *state.Job, act action) bool {
	return l.c.config.Access.allows(ctx, ownershipOf(j.Settings), act)
}

// permit returns an error unless the caller may perform an action on a job.
func (l *leader) permit(ctx context.Context, id model.JobID, act action) error {
	value, known := l.jobOwners.Load(id)
	if !known {
		_, err := ask(ctx, l, func() (any, error) { return nil, l.unknown(id) })
		return err
	}
	owned := value.(ownership)
	if l.c.config.Access.allows(ctx, owned, act) {
		return nil
	}
	return rpc.Errorf(api.Forbidden, "job %s belongs to %s: ask them or an operator (the coordinator's --access is %s)",
		l.names.name(id), owned.user, l.c.config.Access)
}

// submitter returns the owner of a new job. The user name comes from the client's certificate, or from the request
// if there is no certificate.
func submitter(ctx context.Context, r *pb.SubmitJobRequest) (ownership, error) {
	caller, secured := identity.PeerOf(ctx)
	switch {
	case !secured:
		return ownership{user: r.GetUser()}, nil
	case caller.Name == "" || len(caller.Name) > maxName:
		return ownership{}, rpc.Errorf(api.Forbidden, "the name in the certificate (CN) has %d bytes; a user name must have 1 to %d", len(caller.Name), maxName)
	}
	return ownership{user: caller.Name, groups: caller.Groups}, nil
}

// publicView returns the fields of a job that every client may see.
func publicView(j *pb.Job) *pb.Job {
	return &pb.Job{Id: j.GetId(), User: j.GetUser(), State: j.GetState(), Submitted: j.GetSubmitted(), Ended: j.GetEnded()}
}
