package coordinator

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/mask"
	"github.com/millrace/millrace/internal/rpc"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A program may print its environment, and pages are saved and passed on. So the texts that a page
// gets of a job are searched for the secrets in the job's spec.

// specRef leads to a job's spec outside the owner.
type specRef struct {
	id     plan.JobID
	inline []byte
	stored *workpb.Overflow // the large fields; nil for a small spec
}

func specRefOf(j *state.Job) specRef { return specRef{j.ID, j.Spec, j.StoredSpec()} }

// readSpec returns a job's spec, which must not be changed.
func (l *leader) readSpec(ctx context.Context, ref specRef) (*pb.JobSpec, error) {
	ctx, cancel := context.WithTimeout(ctx, namesWithin)
	defer cancel()
	whole, err := l.c.overflows.Context(ctx, &workpb.JobContext{Spec: wire.Spec(ref.inline), Overflow: ref.stored})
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

// askSecrets is secretsOf for a caller that has only the job's ID.
func (l *leader) askSecrets(ctx context.Context, id plan.JobID) (mask.Secrets, error) {
	ref, err := askJob(ctx, l, id, func(j *state.Job) (specRef, error) { return specRefOf(j), nil })
	if err != nil {
		return nil, err
	}
	return l.secretsOf(ctx, ref)
}

// withheld ends the stale read of a result before a secret. Masking would damage encoded records.
type withheld struct {
	resultWriter
	secrets mask.Secrets
}

func (w withheld) take(frame []byte) error {
	if w.secrets.In(frame) {
		return rpc.Errorf(api.Forbidden, "it contains a value of --env, which pages don't show; millrace result prints it")
	}
	return w.resultWriter.take(frame)
}

// forDisplay makes a stale read's send function hide the job's secrets. Other reads get the exact bytes.
func forDisplay[M proto.Message](ctx context.Context, l *leader, id plan.JobID, send func(M) error) func(M) error {
	if !allowsStale(ctx) {
		return send
	}
	return func(m M) error {
		secrets, err := l.askSecrets(ctx, id)
		if err != nil {
			return err
		}
		return send(mask.Message(secrets, m))
	}
}
