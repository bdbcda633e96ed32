// Package command runs the user's programs over batches. A program receives records on its standard input or in its
// arguments, and writes results to its standard output. The package decides what a program's exit, failure or hang
// means. The plan decides the formats, and docs/reference/programs.md describes what programs see.
//
// There are three kinds of step:
//
//   - program starts one process for each batch, and feeds the batch to its standard input.
//   - perItemStep starts one process for each record or file, with the item's values in its arguments.
//   - warmStep keeps processes running across batches (--warm), and exchanges Arrow streams with them.
//
// An invocation ends when the program has exited and its children have closed its output. Its process group is then
// killed. On Linux, descendants that have left the group are killed too, and a sandbox is ended as a whole. If the
// worker itself is killed, a helper process kills its programs (see orphanKiller).
package command

import (
	"sync/atomic"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// New returns the step that runs a program: one process for each batch or record, or a pool of warm processes. The
// isolator confines the processes.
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
