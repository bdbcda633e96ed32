package python

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// probeWithin is the timeout for importing a module during planning.
const probeWithin = time.Minute

// IsAsync asks the step's interpreter whether the function is async, without calling the function. It imports the
// module only if that is allowed and the syntax alone doesn't show the answer. If the module fails to load, the
// function counts as not async, because the module may still load on the workers that run its batches.
func IsAsync(ctx context.Context, a *processor.Attempt, step *workpb.PythonStep, in *box.Box, mayImport bool) (bool, error) {
	// Reading the syntax needs no packages, so its answer must not depend on whether this worker can install them.
	if step.GetOptions().GetRequirements() != "" {
		bare := proto.CloneOf(step)
		bare.Options.Requirements = ""
		if async, f := runProbe(ctx, a, bare, in, false); f == nil || !mayImport {
			return async, nil
		}
	}

	async, f := runProbe(ctx, a, step, in, mayImport)
	if f != nil && f.kind == faultMissing {
		return false, processor.Fatal("%s", f.reason)
	}
	return async, nil
}

// runProbe starts one process for IsAsync. It returns a fault if the process reports that it cannot tell.
func runProbe(ctx context.Context, a *processor.Attempt, step *workpb.PythonStep, in *box.Box, mayImport bool) (bool, *fault) {
	start := "main(Probe)"
	if mayImport {
		start = "Probe.may_import = True\n" + start
	}
	ctx, cancel := context.WithTimeout(ctx, probeWithin)
	defer cancel()
	t := &talk{function: newFunction(step, start, in), ctx: ctx, attempt: a}
	defer t.Close()
	p, err := t.borrow()
	if err != nil {
		return false, nil
	}
	defer p.Discard()
	select {
	case <-p.loaded.done:
	case <-ctx.Done():
		return false, nil
	}
	return p.isAsync(), p.loaded.fault
}

// isAsync reports whether the function of a loaded process is async.
func (p *process) isAsync() bool { return p.loaded.calls > 0 }
