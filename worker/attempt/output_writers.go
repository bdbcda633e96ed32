package attempt

import (
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/rowgroups"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// outputWriter is the output of a stage's last step. An attempt either finishes it, which stores the output and returns
// a reference for the outcome, or abandons it. The other writers in this file wrap an outputWriter.
type outputWriter interface {
	processor.Output
	Finish() (*workpb.Output, error)
	Abandon()
}

// streamOutputWriter lets a stream's step finish the output before the step returns.
type streamOutputWriter struct {
	outputWriter
	deleteOutput   func(*workpb.Output)
	finishedOutput *workpb.Output // the output, if the step has finished it
}

func (w *streamOutputWriter) finishBeforeStepReturns() (err error) {
	w.finishedOutput, err = w.outputWriter.Finish()
	return err
}

// Finish returns the complete output.
func (w *streamOutputWriter) Finish() (*workpb.Output, error) {
	if w.finishedOutput != nil {
		return w.finishedOutput, nil
	}
	return w.outputWriter.Finish()
}

// Abandon discards the output, even if the step has already finished it.
func (w *streamOutputWriter) Abandon() {
	w.outputWriter.Abandon()
	w.deleteOutput(w.finishedOutput)
}

// rowGroupWriter encodes records as Parquet row groups, and writes these to its destination.
type rowGroupWriter struct {
	*rowgroups.Writer
	destination outputWriter
}

func newRowGroupWriter(destination outputWriter, lease *workpb.Lease, job *workpb.JobContext) outputWriter {
	options := format.EncoderOptions{Parquet: job.GetSpec().GetSink().GetParquet()}
	// Encode in the background only if no other batch of the stage needs the cores.
	if job.GetStage().GetCut().GetRule() == workpb.CutRule_CUT_RULE_ONE {
		options.Threads = min(max(int(lease.GetSlots()), 1), format.MaxEncoderThreads)
	}
	return rowGroupWriter{Writer: rowgroups.NewWriter(destination, options), destination: destination}
}

// Finish writes the last row groups, and returns the complete output.
func (w rowGroupWriter) Finish() (*workpb.Output, error) {
	if err := w.Close(); err != nil {
		w.destination.Abandon()
		return nil, err
	}
	return w.destination.Finish()
}

// Abandon discards the output.
func (w rowGroupWriter) Abandon() {
	w.Writer.Abandon()
	w.destination.Abandon()
}
