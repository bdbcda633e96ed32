package python

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// asyncDetectionTimeout is the timeout for importing a module during planning.
const asyncDetectionTimeout = time.Minute

// DetectAsync asks the step's interpreter whether the function is async, without calling the function. It imports the
// module only if that is allowed and the syntax alone is inconclusive. If the module fails to load, the
// function counts as not async, because the module may still load on the workers that run its batches.
func DetectAsync(ctx context.Context, a *processor.Attempt, step *workpb.PythonStep, sb *sandbox.Isolator, mayImport bool) (bool, error) {
	// Reading the syntax needs no packages, so its result must not depend on whether this worker can install them.
	if step.GetOptions().GetRequirements() != "" {
		bare := proto.CloneOf(step)
		bare.Options.Requirements = ""
		if async, failure := runAsyncDetection(ctx, a, bare, sb, false); failure == nil || !mayImport {
			return async, nil
		}
	}
	async, failure := runAsyncDetection(ctx, a, step, sb, mayImport)
	if failure != nil && failure.kind == failureMissingFunction {
		return false, processor.Fatal("%s", failure.reason)
	}
	return async, nil
}

// runAsyncDetection starts one process for DetectAsync. It returns a failure if the process reports that it cannot
// tell.
func runAsyncDetection(
	ctx context.Context, a *processor.Attempt, step *workpb.PythonStep, sb *sandbox.Isolator, mayImport bool,
) (isAsync bool, failure *callFailure) {
	start := "main(Probe)"
	if mayImport {
		start = "Probe.may_import = True\n" + start
	}

	ctx, cancel := context.WithTimeout(ctx, asyncDetectionTimeout)
	defer cancel()
	session := &callSession{functionStep: newFunctionStep(step, start, sb), ctx: ctx, attempt: a}
	defer session.Close()
	p, err := session.borrowProcess()
	if err != nil {
		return false, nil
	}
	defer p.Discard()

	select {
	case <-p.loadResponse.done:
	case <-ctx.Done():
		return false, nil
	}
	return p.isAsync(), p.loadResponse.failure
}

// isAsync reports whether the function of a loaded process is async. The response to frameLoadModule reports that in
// place of the number of calls.
func (p *process) isAsync() bool { return p.loadResponse.succeededCalls > 0 }
