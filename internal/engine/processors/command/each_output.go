package command

import (
	"bytes"
	"io"
	"os"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/cmdoutput"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// heldBytes is how much of an invocation's output stays in memory. The rest goes to a temporary file.
const heldBytes = 256 << 10

// invocationOutput buffers the output of an invocation until the invocation has succeeded. It is reused for the next invocation.
type invocationOutput struct {
	program *program
	attempt *processor.Attempt
	out     processor.Output
	text    protocol.Joiner
	passed  bool // an earlier invocation had output

	tags      []cmdoutput.Tag // the tags of the current invocation
	start     []byte
	file      *os.File // holds the output beyond heldBytes; nil until an invocation needs it
	fileBytes int64
}

func newInvocationOutput(p *program, a *processor.Attempt, out processor.Output) *invocationOutput {
	return &invocationOutput{program: p, attempt: a, out: out, text: protocol.Joiner{To: out}}
}

// Write adds to the current invocation's output.
func (o *invocationOutput) Write(p []byte) (int, error) {
	if len(o.start) < heldBytes {
		o.start = append(o.start, p...)
		return len(p), nil
	}
	if o.file == nil {
		folder, err := o.attempt.TempDir()
		if err == nil {
			o.file, err = os.CreateTemp(folder, "output-")
		}
		if err != nil {
			return 0, err
		}
	}
	n, err := o.file.WriteAt(p, o.fileBytes)
	o.fileBytes += int64(n)
	return n, err
}

// reset drops the output of the previous invocation.
func (o *invocationOutput) reset() {
	o.start = o.start[:0]
	o.fileBytes = 0
}

// pass passes the current invocation's output on. Only the first invocation of a batch keeps its CSV header. The argument
// isData is as in cmdoutput.Framed.
func (o *invocationOutput) pass(isData func([]string) bool) error {
	start := o.start
	step := o.program.step
	if len(start) == 0 {
		return nil
	}
	if o.passed && len(step.GetHeader()) > 0 {
		start = format.WithoutHeader(start, step.GetHeader())
	}
	o.passed = true
	var all io.Reader = bytes.NewReader(start)
	if o.fileBytes > 0 {
		all = io.MultiReader(all, io.NewSectionReader(o.file, 0, o.fileBytes))
	}
	if step.GetOptions().GetOutputFormat() == pb.Format_FORMAT_ARROW {
		err := CopyArrow(all, o.out)
		if err == nil {
			_, err = io.Copy(format.AfterStream{}, all)
		}
		return o.program.explainArrow(err)
	}
	if !step.GetFramed() {
		o.text.Next()
	}
	_, err := io.Copy(o.program.textOf(o.tags, isData, &o.text), all)
	return err
}

func (o *invocationOutput) close() {
	if o.file != nil {
		o.file.Close()
	}
}
