package stream

import (
	"context"
	"crypto/sha256"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/stream/clock"
)

// A job that takes the place of another has a first lease in which it only prepares: it goes on
// with the other's checkpoint, or reads the input again up to there. Then the ledger ends the
// other job, and the next lease takes over its sink, with what that one has told meanwhile.

// prepares says that a job takes the place of another, which goes on until this one is as far.
func (k *keeper) prepares() bool { return k.first && k.job.GetWriter() != "" }

// planned tells apart what is kept by different jobs: those that make the same of the same
// records can go on with each other's.
func planned(plan *pb.StreamStep) string {
	return digest(&pb.StreamStep{
		Rows: plan.GetRows(), Partial: plan.GetPartial(), Combine: plan.GetCombine(), Kept: plan.GetKept(), Keys: plan.GetKeys(), Window: plan.GetWindow(),
	})
}

// specDigest is equal for two runs of one job, even if their samples of the input differ.
func (k *keeper) specDigest() string {
	s := k.job.GetSpec()
	state := &pb.StreamStep{Kept: k.plan.GetKept(), Combine: k.plan.GetCombine(), Changes: k.plan.GetChanges()}
	source := proto.CloneOf(s.GetSource())
	source.Files = nil // a shell may expand a pattern differently for each run
	return digest(state) + digest(&pb.JobSpec{Source: source, Stages: s.GetStages(), Tables: s.GetTables(), TimeZone: s.GetTimeZone(), Sink: s.GetSink()})
}

func digest(m proto.Message) string {
	text, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		panic(fmt.Sprintf("stream: encode a plan: %v", err)) // which was decoded here
	}
	return fmt.Sprintf("%x", sha256.Sum256(text))
}

// succeed takes the place of another job, whose mark this is. What is kept is made anew of the
// input up to there, but for windows of which that one has told.
func (k *keeper) succeed(ctx context.Context, m *mark) error {
	inherited := fmt.Sprint(m.Job, "/", m.By, "/", m.Epoch)
	if k.Alone || k.Inherited == inherited {
		return nil
	}
	for fragment, at := range k.Positions { // which may leave out what was not told yet
		if told, known := m.Positions[fragment]; !known {
			delete(k.Positions, fragment)
		} else if k.first && told < at {
			k.Positions[fragment] = told
		}
	}
	next := k.place
	next.Inherited = inherited
	to := end{m.Epoch, m.Positions, clock.Never}
	if m.Ended != clock.Never && k.plan.GetWindow() != nil {
		start, err := k.kept.window(ctx, int64(m.Ended))
		if err != nil {
			return err
		}
		to.Ended = clock.Micros(start)
		// Ended may lie just after the start of a closed window. Old marks have no Window.
		if m.Window == k.Window || m.Window == "" && m.Ended == to.Ended+1 {
			to.Ended = m.Ended
		}
		k.Since = max(k.Since, to.Ended)
	}
	next.Epoch, next.Positions, next.Ended = m.Epoch, m.Positions, to.Ended
	if k.kept == nil || m.Over { // nothing of what was is needed
		k.place = next
		return nil
	}
	k.ahead = &mark{place: next, Ends: []end{to}, After: k.Epoch}
	return nil
}

// relieve takes over from the replaced job. If the query or the sink has changed, all groups
// that change are written again, because the sink may hold other results for them.
func (k *keeper) relieve(ctx context.Context, a *processor.Attempt) error {
	before := k.Spec
	k.Spec = k.specDigest()
	if k.Alone || k.job.GetWriter() == "" {
		return nil
	}
	k.Alone = true
	if !k.plan.GetChanges() || k.Spec == before {
		return nil
	}
	return k.tellAll(ctx, a)
}
