package coordinator

import (
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/mask"
)

// A program may print its environment, and pages are saved and passed on. So the texts that a page
// gets of a job are searched for the secrets in the job's spec.

// specRef leads to a job's spec outside the owner.
type specRef struct {
	id     plan.JobID
	inline []byte
	stored *pb.Overflow // the large fields; nil for a small spec
}

func specRefOf(j *state.Job) specRef { return specRef{j.ID, j.Spec, j.StoredSpec()} }

// readSpec returns a job's spec, which must not be changed.
func (l *leader) readSpec(ctx context.Context, ref specRef) (*pb.JobSpec, error) {
	ctx, cancel := context.WithTimeout(ctx, namesWithin)
	defer cancel()
	whole, err := l.c.overflows.Context(ctx, &pb.JobContext{Spec: wire.Spec(ref.inline), Overflow: ref.stored})
	return whole.GetSpec(), err
}

// secretsOf returns a job's secrets. It reads the spec only the first time.
func (l *leader) secretsOf(ctx context.Context, ref specRef) (mask.Secrets, error) {
	if known, ok := l.jobSecrets.Load(ref.id); ok {
		return known.(mask.Secrets), nil
	}
	spec, err := l.readSpec(ctx, ref)
	if err != nil {
		return nil, unread(err)
	}
	secrets := mask.Of(spec)
	l.jobSecrets.Store(ref.id, secrets)
	if _, kept := l.jobOwners.Load(ref.id); !kept { // the job was forgotten meanwhile
		l.jobSecrets.Delete(ref.id)
	}
	return secrets, nil
}

// forDisplay makes a stale read's send function hide the job's secrets. Other reads get the exact bytes.
func forDisplay[M proto.Message](ctx context.Context, l *leader, id plan.JobID, send func(M) error) func(M) error {
	if !allowsStale(ctx) {
		return send
	}
	return func(m M) error {
		ref, err := askJob(ctx, l, id, func(j *state.Job) (specRef, error) { return specRefOf(j), nil })
		if err != nil {
			return err
		}
		secrets, err := l.secretsOf(ctx, ref)
		if err != nil {
			return err
		}
		return send(mask.Message(secrets, m))
	}
}
