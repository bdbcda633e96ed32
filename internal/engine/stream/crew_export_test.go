package stream

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Fate decides what an executor does with a bundle: how long it delays the answer, and whether the executor is then
// lost.
type Fate func() (delay time.Duration, lost bool)

// WithCrew appends the step last to a stream's stateless steps, and gives the stream one simulated executor per
// Fate. The executors join once a checkpoint exists. A lost executor joins again.
func WithCrew(of processor.Step, last processor.Step, fates ...Fate) processor.Step {
	s, _ := of.(*step)
	s.plan = proto.CloneOf(s.plan)
	s.plan.Rows = append(s.plan.Rows, &workpb.Step{})
	others := s.deps.Make
	s.deps.Make = func(planned *workpb.Step) (processor.Step, error) {
		if planned.GetProcessor() == nil {
			return last, nil
		}
		return others(planned)
	}
	return &crewed{step: s, fates: fates}
}

// Speculate turns speculative execution on or off in a stream's job.
func Speculate(of processor.Step, on bool) {
	s, _ := of.(*step)
	s.job.Spec.Speculate = &on
}

// Unorder sets sink.unordered in a stream's job.
func Unorder(of processor.Step) {
	s, _ := of.(*step)
	s.job.Spec.Sink = &pb.Sink{Unordered: true}
}

type crewed struct {
	*step
	fates  []Fate
	joined *driver
}

func (c *crewed) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if len(in.Parts) == 0 {
		return c.step.Run(ctx, a, in, out)
	}
	file, err := in.Parts[0].Open(ctx)
	if err != nil {
		return err
	}
	defer file.Close()
	from, err := readCheckpoint(file)
	if err != nil {
		return err
	}
	k, err := c.resume(ctx, a, in.Parts[0].Open)
	if err != nil {
		return err
	}
	if k != c.joined {
		for _, fate := range c.fates {
			k.crew.join(&fated{k, fate})
		}
	}
	k.Name, c.joined = from.head.Name, k
	c.put(k)
	return c.step.Run(ctx, a, in, out)
}

type fated struct {
	driver *driver
	fate   Fate
}

func (f *fated) execute(ctx context.Context, s *bundle) (*answer, error) {
	delay, lost := f.fate()
	select {
	case <-time.After(delay):
	case <-ctx.Done():
		return nil, errLost
	}
	if lost {
		f.driver.crew.join(f)
		return nil, errLost
	}
	return f.driver.own.execute(ctx, s)
}
