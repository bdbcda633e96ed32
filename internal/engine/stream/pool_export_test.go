package stream

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ExecutorFault decides what an executor does with a bundle: how long it delays the result, and whether the executor is
// then lost.
type ExecutorFault func() (delay time.Duration, lost bool)

// WithSimulatedExecutors appends the step last to a stream's stateless steps, and gives the stream one simulated
// executor per ExecutorFault. The executors join once a checkpoint exists. A lost executor joins again.
func WithSimulatedExecutors(of processor.Step, last processor.Step, fates ...ExecutorFault) processor.Step {
	s, _ := of.(*streamStep)
	s.plan = proto.CloneOf(s.plan)
	s.plan.Rows = append(s.plan.Rows, &workpb.Step{})
	others := s.deps.MakeStep
	s.deps.MakeStep = func(planned *workpb.Step) (processor.Step, error) {
		if planned.GetProcessor() == nil {
			return last, nil
		}
		return others(planned)
	}
	return &stepWithExecutors{streamStep: s, fates: fates}
}

// SetSpeculate turns speculative execution on or off in a stream's job.
func SetSpeculate(of processor.Step, on bool) {
	s, _ := of.(*streamStep)
	s.job.Spec.Speculate = &on
}

// SetUnordered sets sink.unordered in a stream's job.
func SetUnordered(of processor.Step) {
	s, _ := of.(*streamStep)
	s.job.Spec.Sink = &pb.Sink{Unordered: true}
}

type stepWithExecutors struct {
	*streamStep
	fates  []ExecutorFault
	joined *driver
}

func (c *stepWithExecutors) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if len(in.Parts) == 0 {
		return c.streamStep.Run(ctx, a, in, out)
	}
	file, err := in.Parts[0].OpenText(ctx)
	if err != nil {
		return err
	}
	defer file.Close()
	from, err := readCheckpoint(file)
	if err != nil {
		return err
	}
	k, err := c.resumeDriver(ctx, a, in.Parts[0].OpenText)
	if err != nil {
		return err
	}
	if k != c.joined {
		for _, fate := range c.fates {
			k.pool.addExecutor(&faultyExecutor{k, fate})
		}
	}
	k.CheckpointID, c.joined = from.progress.CheckpointID, k
	c.putIdleDriver(k)
	return c.streamStep.Run(ctx, a, in, out)
}

type faultyExecutor struct {
	driver *driver
	fate   ExecutorFault
}

func (f *faultyExecutor) execute(ctx context.Context, s *bundle) (*bundleResult, error) {
	delay, lost := f.fate()
	select {
	case <-time.After(delay):
	case <-ctx.Done():
		return nil, errExecutorLost
	}
	if lost {
		f.driver.pool.addExecutor(f)
		return nil, errExecutorLost
	}
	return f.driver.localExecutor.execute(ctx, s)
}
