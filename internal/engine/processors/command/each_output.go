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

// heldBytes is how much of a run's output stays in memory. The rest goes to a temporary file.
const heldBytes = 256 << 10

// runOutput buffers the output of a run until the run has succeeded. It is reused for the next run.
type runOutput struct {
	program *program
	attempt *processor.Attempt
	out     processor.Output
	text    protocol.Joiner
	passed  bool // an earlier run had output

	tags      []cmdoutput.Tag // the tags of the current run
	start     []byte
	file      *os.File // holds the output beyond heldBytes; nil until a run needs it
	fileBytes int64
}

func newRunOutput(p *program, a *processor.Attempt, out processor.Output) *runOutput {
	return &runOutput{program: p, attempt: a, out: out, text: protocol.Joiner{To: out}}
}

// Write adds to the current run's output.
func (o *runOutput) Write(p []byte) (int, error) {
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

// reset drops the output of the previous run.
func (o *runOutput) reset() {
	o.start = o.start[:0]
	o.fileBytes = 0
}

// pass passes the current run's output on. Only the first run of a batch keeps its CSV header. The argument
// isData is as in cmdoutput.Framed.
func (o *runOutput) pass(isData func([]string) bool) error {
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

func (o *runOutput) close() {
	if o.file != nil {
		o.file.Close()
	}
}
