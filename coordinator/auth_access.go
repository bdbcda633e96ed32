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

// JobAccessPolicy says what a client may do with other users' jobs. It applies only if the cluster uses certificates.
// Operators may always do everything, and so may clients that share a group with the job's owner.
type JobAccessPolicy string

// The kinds of access.
const (
	AccessOwn  JobAccessPolicy = "own"  // list other users' jobs, and see only their user, state and times
	AccessRead JobAccessPolicy = "read" // view other users' jobs, and read their results
	AccessAll  JobAccessPolicy = "all"  // do everything with other users' jobs
)

func (a JobAccessPolicy) validate() error {
	if !slices.Contains([]JobAccessPolicy{AccessOwn, AccessRead, AccessAll}, a) {
		return fmt.Errorf("coordinator: JobAccess (--access) is %q; it must be own, read or all", a)
	}
	return nil
}

// jobAction is what a call wants to do with a job.
type jobAction uint8

const (
	actionView       jobAction = iota // view the job
	actionReadResult                  // read the job's result, which consumes a read-once result
	actionModify                      // cancel, pause, retry or remove the job, append to it, or confirm its result
)

// ownership says who owns a job, and how its result is read.
type ownership struct {
	user              string
	groups            []string
	hasReadOnceResult bool // the job's result can be read only once
	isStream          bool
}

func ownershipFromSettings(s *facts.JobSettings) ownership {
	return ownership{user: s.User, groups: s.Groups, hasReadOnceResult: s.ReadOnce && !s.IsStream, isStream: s.IsStream}
}

// allows reports whether the caller may perform an action on a job. Without TLS, every caller may.
func (a JobAccessPolicy) allows(ctx context.Context, owner ownership, action jobAction) bool {
	caller, usesTLS := identity.PeerFromContext(ctx)
	if !usesTLS || a == AccessAll {
		return true
	}
	if caller.HasAnyRole(identity.Operator) || caller.Name == owner.user {
		return true
	}

	// Reading a read-once result would take it away from its owner, so that counts as a modification.
	isReadOnly := action == actionView || action == actionReadResult && !owner.hasReadOnceResult
	if a == AccessRead && isReadOnly {
		return true
	}
	return slices.ContainsFunc(owner.groups, func(group string) bool { return slices.Contains(caller.Groups, group) })
}

// isCallerAllowed reports whether the caller may perform an action on a job in the ledger. See JobAccessPolicy.allows.
func (l *leader) isCallerAllowed(ctx context.Context, j *state.Job, action jobAction) bool {
	return l.c.config.JobAccess.allows(ctx, ownershipFromSettings(j.Settings), action)
}

// authorizeJob returns an error unless the caller may perform an action on a job.
func (l *leader) authorizeJob(ctx context.Context, id model.JobID, action jobAction) error {
	value, known := l.jobOwners.Load(id)
	if !known {
		// Go through the event loop, which confirms that this coordinator still leads. A newer leader may know the job.
		_, err := runOnEventLoop(ctx, l, func() (any, error) { return nil, l.jobNotFoundError(id) })
		return err
	}

	owner := value.(ownership)
	if l.c.config.JobAccess.allows(ctx, owner, action) {
		return nil
	}
	return rpc.Errorf(api.Forbidden, "job %s belongs to %s: ask them or an operator (the coordinator's --access is %s)",
		l.idCodec.format(id), owner.user, l.c.config.JobAccess)
}

// identifySubmitter returns the owner of a new job. The user name comes from the client's certificate, or from the
// request if there is no certificate.
func identifySubmitter(ctx context.Context, requestedUser string) (ownership, error) {
	caller, usesTLS := identity.PeerFromContext(ctx)
	switch {
	case !usesTLS:
		return ownership{user: requestedUser}, nil
	case caller.Name == "" || len(caller.Name) > maxNameBytes:
		return ownership{}, rpc.Errorf(api.Forbidden, "the name in the certificate (CN) has %d bytes; a user name must have 1 to %d", len(caller.Name), maxNameBytes)
	}
	return ownership{user: caller.Name, groups: caller.Groups}, nil
}

// publicJobView returns the fields of a job that every client may see.
func publicJobView(j *pb.Job) *pb.Job {
	return &pb.Job{Id: j.GetId(), User: j.GetUser(), State: j.GetState(), Submitted: j.GetSubmitted(), Ended: j.GetEnded()}
}
