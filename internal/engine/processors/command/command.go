// Package command runs programs over batches, with records on standard input or in arguments and
// results on standard output, and decides what their exit, failure or hang means. The plan decides the
// formats. docs/reference/programs.md describes what programs see, and the protocol of warm programs.
//
// A run ends when the program's children have closed its output. Then its process group is killed, and on
// Linux also processes that have left it. If the worker is killed, a guard process does the same.
package command

import (
	"sync/atomic"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// New returns the step that runs a program: one process for each batch or record, or a pool of warm processes. The
// box confines the processes.
func New(step *workpb.CommandStep, in *box.Box) processor.Step {
	p := newProgram(step, in)
	if step.GetEach() {
		return each{p, new(atomic.Bool)}
	}
	if step.GetOptions().GetWarm() {
		return &warm{program: p}
	}
	return p
}
