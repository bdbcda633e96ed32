package python

import (
	"context"
	"crypto/sha256"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// asyncDetectionTimeout is the timeout for importing a module during planning.
const asyncDetectionTimeout = time.Minute

// probeAnswer is the set of flags that the Python class Probe reports, in place of the number of calls, when it has
// loaded.
type probeAnswer int

const (
	answerAsync probeAnswer = 1 << iota
	// answerFromOwnText means that the syntax of the job's module has decided, without any file that it imports.
	answerFromOwnText
)

// maxCachedAnswers bounds the cache of an AsyncDetector.
const maxCachedAnswers = 4096

// AsyncDetector finds out whether functions are async. It caches each answer that depends only on the text of the
// job's module, so that planning a repeated job starts no process. The text is untrusted, and is only ever parsed by
// the job's own interpreter, in the job's sandbox. The zero value is ready to use.
type AsyncDetector struct {
	mu           sync.Mutex
	answersByKey map[[sha256.Size]byte]probeAnswer
}

// Detect asks the step's interpreter whether the function is async, without calling the function. It imports the
// module only if that is allowed and the syntax alone is inconclusive. If the module fails to load, the
// function counts as not async, because the module may still load on the workers that run its batches.
func (d *AsyncDetector) Detect(
	ctx context.Context, a *processor.Attempt, user string, step *workpb.PythonStep, sb *sandbox.Isolator, mayImport bool,
) (isAsync bool, err error) {
	// Users don't share answers, because a job controls its interpreter, and could make it lie.
	key := sha256.Sum256(fmt.Appendf(nil, "%q %q %s", user, step.GetFunction(), step.GetOptions().GetModule()))
	d.mu.Lock()
	answer, isCached := d.answersByKey[key]
	d.mu.Unlock()

	if !isCached {
		answer, err = probeFunction(ctx, a, step, sb, mayImport)
		if answer&answerFromOwnText != 0 {
			d.cacheAnswer(key, answer)
		}
	}
	return answer&answerAsync != 0, err
}

func (d *AsyncDetector) cacheAnswer(key [sha256.Size]byte, answer probeAnswer) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.answersByKey == nil || len(d.answersByKey) == maxCachedAnswers {
		d.answersByKey = map[[sha256.Size]byte]probeAnswer{}
	}
	d.answersByKey[key] = answer
}

// probeFunction is Detect without the cache.
func probeFunction(
	ctx context.Context, a *processor.Attempt, step *workpb.PythonStep, sb *sandbox.Isolator, mayImport bool,
) (probeAnswer, error) {
	// Reading the syntax needs no packages, so its result must not depend on whether this worker can install them.
	if step.GetOptions().GetRequirements() != "" {
		bare := proto.CloneOf(step)
		bare.Options.Requirements = ""
		if answer, failure := runAsyncDetection(ctx, a, bare, sb, false); failure == nil || !mayImport {
			return answer, nil
		}
	}
	answer, failure := runAsyncDetection(ctx, a, step, sb, mayImport)
	if failure != nil && failure.kind == failureMissingFunction {
		return 0, processor.Fatal("%s", failure.reason)
	}
	return answer, nil
}

// runAsyncDetection starts one process for probeFunction. It returns a failure if the process reports that it cannot
// tell.
func runAsyncDetection(
	ctx context.Context, a *processor.Attempt, step *workpb.PythonStep, sb *sandbox.Isolator, mayImport bool,
) (probeAnswer, *callFailure) {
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
		return 0, nil
	}
	defer p.Discard()

	select {
	case <-p.loadResponse.done:
	case <-ctx.Done():
		return 0, nil
	}
	return probeAnswer(p.loadResponse.succeededCalls), p.loadResponse.failure
}

// isAsync reports whether the function of a loaded process is async. The response to frameLoadModule reports that in
// place of the number of calls.
func (p *process) isAsync() bool { return p.loadResponse.succeededCalls > 0 }
