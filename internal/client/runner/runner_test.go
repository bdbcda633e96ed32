package runner

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/runner/output"
)

// runScript runs a shell script on one record, in this process. It passes each event to observe.
// It returns the result and the end event, and checks that this event is the last.
func runScript(ctx context.Context, t *testing.T, script string, observe func(*pb.Event)) (string, *pb.Summary, error) {
	t.Helper()
	spec := &pb.JobSpec{
		Source: &pb.Source{Records: []string{"a"}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: script}, CommandOptions: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}},
	}
	var result strings.Builder
	var events []*pb.Event
	err := Run(ctx, spec, LocalConfig{Slots: 1, MemoryBytes: 256 << 20, Logger: slog.New(slog.DiscardHandler)}, Options{
		Output: output.New(&result, nil), WantProgramOutput: true,
		Emit: func(event *pb.Event) {
			events = append(events, event)
			observe(event)
		},
	})
	end := slices.IndexFunc(events, func(e *pb.Event) bool { return e.GetEnd() != nil })
	if end < 0 || end != len(events)-1 {
		t.Fatalf("want exactly one end event, as the last: %v", events)
	}
	return result.String(), events[end].GetEnd(), err
}

func TestRun_WritesResultAndEmitsProgramOutput(t *testing.T) {
	var printed string
	result, end, err := runScript(t.Context(), t, `printf 'not \377 UTF-8\n' >&2; cat`, func(e *pb.Event) { printed += e.GetProgramOutput().GetText() })
	if err != nil || result != "a\n" || printed != "not \uFFFD UTF-8\n" || !api.HasResult(end.GetJob()) || end.GetError() != "" {
		t.Errorf("result %q, program output %q, end %v, error %v", result, printed, end, err)
	}
}

func TestRun_ReturnsErrorForFailedJob(t *testing.T) {
	_, end, err := runScript(t.Context(), t, "exit 3", func(*pb.Event) {})
	if e := api.AsError(err); e == nil || e.Failure.GetExitStatus() != 3 || end.GetErrorCode() != "FAILED" || end.GetError() != err.Error() {
		t.Errorf("end %v, error %v", end, err)
	}
}

func TestInterrupt_CancelsJobAndReturnsCause(t *testing.T) {
	ctx, interrupt := context.WithCancelCause(t.Context())
	defer interrupt(nil)
	cause := errors.New("the user has left")
	_, end, err := runScript(ctx, t, "echo started >&2; sleep 1000", func(e *pb.Event) {
		if e.GetProgress().GetStats().GetBatchesRunning() > 0 {
			interrupt(cause)
		}
	})
	if !errors.Is(err, cause) || end.GetErrorCode() != "CANCELLED" || end.GetJob().GetState() != pb.JobState_JOB_STATE_CANCELLED {
		t.Errorf("end %v, error %v", end, err)
	}
}

// interruptingConn simulates an interruption after the coordinator has handled a call, and before the response arrives.
type interruptingConn struct {
	grpc.ClientConnInterface
	interrupt func()
}

func (c interruptingConn) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	err := c.ClientConnInterface.Invoke(ctx, method, request, reply, options...)
	c.interrupt()
	return cmp.Or(ctx.Err(), err)
}

func TestInterrupt_DuringSubmissionCancelsJob(t *testing.T) {
	// The cluster has no worker, so only a cancellation ends the job.
	cluster, err := embedded.Start(embedded.Config{TempDir: t.TempDir(), Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	defer cluster.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	spec := &pb.JobSpec{
		Source: &pb.Source{Records: []string{"a"}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}
	client := api.NewClient(interruptingConn{cluster.Client.Conn(), interrupt})
	r := newJobRun(client, spec, Options{Output: output.New(new(strings.Builder), nil), Emit: func(*pb.Event) {}})
	err = r.submitAndAwait(ctx, cluster.Context())
	if job := r.latestJobStatus.Load(); !errors.Is(err, context.Canceled) || job.GetState() != pb.JobState_JOB_STATE_CANCELLED {
		t.Errorf("job %v, error %v", job, err)
	}
}
