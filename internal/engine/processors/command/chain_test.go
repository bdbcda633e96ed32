package command

import (
	"context"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestProgram_StopsWhenNextStepNeedsNoMore(t *testing.T) {
	for first, succeeds := range map[string]bool{"yes": true, "trap '' PIPE; yes": true, "echo y; exit 1": false} {
		var steps []*workpb.Step
		for _, script := range []string{first, "cat", "head -3"} {
			steps = append(steps, &workpb.Step{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{Argv: []string{"sh", "-c", script}}}})
		}
		links, _ := chain.PrepareSteps(steps, func(s *workpb.Step) (processor.Step, error) {
			return newTestStep(t, nil, s.GetCommand().GetArgv()...), nil
		})
		var out recordingOutput
		err := chain.Run(t.Context(), &newAttempt(t).Attempt, links, linesInput(""), &out)
		if (err == nil) != succeeds || succeeds && out.String() != "y\ny\ny\n" {
			t.Errorf("%s: got %q, %v", first, out.String(), err)
		}
	}
}

// A separate goroutine writes a program's input. An uncaught panic there would crash the worker.
func TestStdin_PanicWhileFeedingFailsBatch(t *testing.T) {
	in := processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{{Records: func(context.Context) processor.Records { panic("malformed") }}}}
	for _, warm := range []bool{false, true} {
		if _, err := runStep(t, newTestStep(t, &pb.CommandOptions{Warm: warm}, "cat"), in); err == nil {
			t.Errorf("warm is %t: no error", warm)
		}
	}
}
