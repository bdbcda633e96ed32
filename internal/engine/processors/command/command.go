// Package command runs the user's programs over batches. A program gets records on its standard input or in its
// arguments, and writes results to its standard output. The package decides what a program's exit, failure or hang
// means. The plan decides the formats. docs/reference/programs.md describes what programs see, and the protocol
// for warm programs, which keep running across batches.
//
// An invocation ends when the program has exited and its children have closed its output. Its process group is then
// killed. On Linux, descendants that have left the group are killed too, and a sandbox is ended as a whole. If the
// worker itself is killed, a guard process kills its programs.
package command

import (
	"sync/atomic"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// New returns the step that runs a program: one process for each batch or record, or a pool of warm processes. The
// box confines the processes.
func New(step *workpb.CommandStep, isolator *sandbox.Isolator) processor.Step {
	p := newProgram(step, isolator)
	if step.GetEach() {
		return perItemStep{program: p, hasLoggedRetry: new(atomic.Bool), hasSucceeded: new(atomic.Bool)}
	}
	if step.GetOptions().GetWarm() {
		return &warmStep{program: p}
	}
	return p
}
