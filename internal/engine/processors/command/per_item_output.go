package command

import (
	"bytes"
	"io"
	"os"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/cmdoutput"
)

// maxInMemoryOutputBytes is how much of an invocation's output stays in memory. The rest goes to a temporary file.
const maxInMemoryOutputBytes = 256 << 10

// invocationOutput buffers the output of an invocation until the invocation has succeeded. It is reused for the next
// invocation.
type invocationOutput struct {
	program            *program
	attempt            *processor.Attempt
	out                processor.Output
	textJoiner         protocol.OutputJoiner
	hasForwardedOutput bool // an earlier invocation had output

	tags         []cmdoutput.Tag // the tags of the current invocation
	memoryBuffer []byte
	spillFile    *os.File // holds the output beyond maxInMemoryOutputBytes; nil until an invocation needs it
	spilledBytes int64
}

func newInvocationOutput(p *program, a *processor.Attempt, out processor.Output) *invocationOutput {
	return &invocationOutput{program: p, attempt: a, out: out, textJoiner: protocol.OutputJoiner{Writer: out}}
}

// Write adds to the current invocation's output.
func (o *invocationOutput) Write(p []byte) (int, error) {
	if len(o.memoryBuffer) < maxInMemoryOutputBytes {
		o.memoryBuffer = append(o.memoryBuffer, p...)
		return len(p), nil
	}

	if o.spillFile == nil {
		folder, err := o.attempt.TempDir()
		if err != nil {
			return 0, err
		}
		o.spillFile, err = os.CreateTemp(folder, "output-")
		if err != nil {
			return 0, err
		}
	}
	n, err := o.spillFile.WriteAt(p, o.spilledBytes)
	o.spilledBytes += int64(n)
	if report := o.attempt.ReportSpilledOutput; report != nil {
		report(o.spilledBytes)
	}
	return n, err
}

// reset drops the output of the previous invocation.
func (o *invocationOutput) reset() {
	o.memoryBuffer = o.memoryBuffer[:0]
	o.spilledBytes = 0
}

// forward passes the current invocation's output on. Only the first invocation of a batch keeps its CSV header. The
// argument isInputRecord is as in cmdoutput.NewFrameWriter.
func (o *invocationOutput) forward(isInputRecord func([]string) bool) error {
	start := o.memoryBuffer
	step := o.program.step
	if len(start) == 0 {
		return nil
	}

	if o.hasForwardedOutput && len(step.GetHeader()) > 0 {
		start = format.TrimCSVHeader(start, step.GetHeader())
	}
	o.hasForwardedOutput = true
	var all io.Reader = bytes.NewReader(start)
	if o.spilledBytes > 0 {
		all = io.MultiReader(all, io.NewSectionReader(o.spillFile, 0, o.spilledBytes))
	}

	if step.GetOptions().GetOutputFormat() == pb.Format_FORMAT_ARROW {
		if err := CopyArrow(all, o.out); err != nil {
			return o.program.toArrowOutputFailure(err)
		}
		_, err := io.Copy(format.TrailingDataChecker{}, all)
		return o.program.toArrowOutputFailure(err)
	}

	if !step.GetFramed() {
		o.textJoiner.BeginOutput()
	}
	_, err := io.Copy(o.program.newTextWriter(o.tags, isInputRecord, &o.textJoiner), all)
	return err
}

func (o *invocationOutput) close() {
	if o.spillFile != nil {
		o.spillFile.Close()
	}
}
