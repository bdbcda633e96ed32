package attempt

import (
	"context"
	"errors"
	"path"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file runs an ordinary batch. runProcessLease goes through these steps:
//
//  1. It acquires the stage's chain of steps, which the batches of a stage share.
//  2. It opens the input, which consists of splits of the job's source or of the outputs of earlier, upstream stages.
//  3. It creates the output, under a name that includes the lease's fence, so that attempts never overwrite each other.
//  4. It runs the steps, and then either finishes the output or abandons it.

// runProcessLease runs the steps of a stage over the lease's input.
func (r *Runner) runProcessLease(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.JobFiles,
	progress *ProgressTracker,
	outcome *workpb.Outcome,
) error {
	outcome.InputName = protocol.Truncate(formatInputName(lease.GetSplits(), redactedFileName), protocol.MaxProgressTextBytes)
	progress.setInputName(outcome.InputName)

	stage, err := r.acquireStage(lease, job)
	if err != nil {
		return err
	}
	defer r.stageCache.release(stage)

	reads, err := r.openUpstreamReads(ctx, lease, job, &stage.upstreamReader)
	if err != nil {
		return err
	}
	values, err := r.loadNewInputRecords(ctx, lease, job)
	if err != nil {
		return err
	}

	name := jobdata.OutputName(lease.GetRange(), lease.GetFence())
	out, err := r.createOutputWriter(ctx, name, lease, job)
	if errors.Is(err, processor.ErrItemSkipped) {
		out.Abandon()
		return nil
	}
	if err != nil {
		return err
	}
	if noter, ok := out.(sink.NoteReporter); ok {
		noter.OnNote(progress.addNote)
	}
	if job.GetStage().GetPieces() {
		out = newRowGroupWriter(out, lease, job)
	}

	b := &batchRun{
		runner: r, lease: lease, job: job, progress: progress, outcome: outcome,
		outputCounter:  recordCounter{Output: out},
		deadLetters:    deadLetterWriter{ctx: ctx, store: r.Store, lease: lease},
		typeMismatches: newTypeMismatchCollector(lease, job),
	}
	defer b.removeTempDir()
	if job.GetStage().GetExports() {
		b.outputCounter.Output = format.NewClientOutput(out)
	}
	sourceReader := stage.sourceReader
	if files != nil { // the shared reader can't read uploads
		sourceReader = r.newSourceReader(job, files)
	}
	sourceReader = sourceReader.WithNoteHandler(b.recordOrLogReaderNote)
	stage.callFailures.recordLease(lease, job)
	if stage.callFailures.hasFailed.Load() {
		sourceReader = sourceReader.WithDecodedCache(r.decodedInput, job.GetDigest())
	}

	links, lastOutput := b.outputCounter.insertIntoChain(stage.stepChain)
	b.initStepAttempt(files, reads)
	out = b.connectStepsToOutput(ctx, out)
	in := firstStepInput(sourceReader, lease, job, reads)
	in.PreselectedItems = values
	in.MayEndSoon = stage.callFailures.areFailuresFrequent()

	if job.GetStage().GetCalls() != nil && lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS {
		callBatch := &perRecordCallBatch{batchRun: b, sourceReader: sourceReader}
		err = callBatch.runStepsAndTrackCalls(ctx, &stage.instantFailures, links, in, lastOutput)
		stage.callFailures.recordBatch(progress.recordsRead.Load(), outcome.GetEarlyStop())
	} else {
		err = b.runSteps(ctx, links, in, lastOutput)
	}
	// If the job has to restart with wider column types, any other error is moot.
	if restartErr := b.typeMismatches.jobRestartError(); restartErr != nil {
		err = restartErr
	}
	if err != nil {
		b.abandon(out)
		return err
	}

	hasHeader := links[len(links)-1].HasHeaderLine
	return b.finish(ctx, out, name, hasHeader)
}

// connectStepsToOutput completes b.stepAttempt, which must be initialized, with the fields that depend on the output.
// It returns the writer to finish or abandon in place of out.
func (b *batchRun) connectStepsToOutput(ctx context.Context, out outputWriter) outputWriter {
	stage := b.job.GetStage()
	if w, ok := out.(*exchange.Writer); ok && stage.GetOutput() == workpb.OutputKind_OUTPUT_KIND_KEYED {
		b.configureShuffleWriter(w)
	}

	if named, ok := out.(processor.NamedOutput); ok {
		b.stepAttempt.ItemOutput = named
	} else {
		b.stepAttempt.ItemOutput = sink.NewPreviewOutput(ctx, b.runner.DataRoots, b.job, b.lease.GetSplits(), out)
	}

	if stage.GetCut().GetSerial() { // a stream
		early := &streamOutputWriter{
			outputWriter: out,
			deleteOutput: func(o *workpb.Output) { exchange.DeleteOutput(ctx, b.runner.Store, o) },
		}
		b.stepAttempt.FinishOutput = early.finishBeforeStepReturns
		return early
	}
	return out
}

// An attempt sorts its output in 1/sortMemoryDivisor of its memory.
const sortMemoryDivisor = 8

// configureShuffleWriter sets memory aside for sorting a keyed output's rows by partition.
func (b *batchRun) configureShuffleWriter(w *exchange.Writer) {
	b.stepAttempt.OutputMemoryBytes = min(b.stepAttempt.MemoryBytes/sortMemoryDivisor, exchange.MaxSortBytes)
	w.EnablePartitionSort(exchange.SortLimits{
		MemoryBytes: b.stepAttempt.OutputMemoryBytes, TempDir: b.runner.TempFolder.Path(), MaxTempBytes: b.runner.MaxSpillBytes,
	})
}

// abandon discards the batch's output and its dead letters.
func (b *batchRun) abandon(out outputWriter) {
	out.Abandon()
	b.deadLetters.abandon()
}

// finish ends a batch whose steps have succeeded. It runs all checks before it finishes the output, because a
// finished output may be visible at once.
func (b *batchRun) finish(ctx context.Context, out outputWriter, name string, hasHeader bool) error {
	isFirstBatch := b.stepAttempt.StartPosition == 0
	planner.WarnIfLaterTablesChanged(ctx, b.job.GetStage(), isFirstBatch, b.runner.DataRoots, b.progress.addNote)
	if err := b.progress.checkBadRecordLimit(b.lease.GetDeadLetterBudget()); err != nil {
		b.abandon(out)
		return err
	}
	if b.hasStoppedAtFirstRecord() {
		b.abandon(out)
		return nil
	}

	if err := b.finishOutput(ctx, out, name); err != nil {
		return err
	}
	b.setOutputCounters(out, hasHeader)
	return ctx.Err()
}

// finishOutput stores the batch's dead letters and its output, and adds both to the outcome.
func (b *batchRun) finishOutput(ctx context.Context, out outputWriter, name string) (err error) {
	_, writeSpan := telemetry.StartChildSpan(ctx, "write")
	defer writeSpan.End()

	b.outcome.DeadLetters, err = b.deadLetters.finish()
	if err != nil {
		out.Abandon()
		return err
	}

	if b.job.GetStage().GetReplans() || b.hadNothingToDo {
		out.Abandon()
	} else {
		b.outcome.Output, err = out.Finish()
		if err != nil {
			return err
		}
	}
	return exchange.SpillIfTooLarge(ctx, b.runner.Store, name, b.outcome.GetOutput())
}

// setOutputCounters sets the outcome's counters. If hasHeader is true, the output's first line is a header.
func (b *batchRun) setOutputCounters(out outputWriter, hasHeader bool) {
	outcome := b.outcome
	progress := b.progress
	records := b.outputCounter.totalRecords()
	if records > 0 && hasHeader {
		records--
	}
	if outcome.Output != nil {
		outcome.Output.Records = records
	}

	outcome.Counters = &pb.Counters{
		RecordsOut:      records,
		BytesOut:        outcome.GetOutput().GetBytes(),
		RecordsRepeated: b.recordsCalledAgainCount,
	}
	if staged, ok := out.(folderOutput); ok {
		outcome.Counters.FilesOut = int64(staged.Files())
		if n := staged.Misnamed(); n != nil {
			progress.addNote(n)
		}
	}

	// A stream delivers its results to its sink rather than to the batch's output.
	if b.job.GetStage().GetCut().GetSerial() {
		outcome.Counters = &pb.Counters{
			RecordsOut: progress.sinkRecords.Load(),
			BytesOut:   progress.sinkBytes.Load(),
			FilesOut:   progress.sinkFiles.Load(),
		}
	}
}

type folderOutput interface {
	Files() int
	Misnamed() *pb.Note
}

// createOutputWriter returns a writer that stages files for the job's sink, or else one for an intermediate output.
func (r *Runner) createOutputWriter(ctx context.Context, name string, lease *workpb.Lease, job *workpb.JobContext) (outputWriter, error) {
	if kind := job.GetStage().GetOutput(); kind != workpb.OutputKind_OUTPUT_KIND_FILES {
		w := exchange.NewWriter(ctx, r.outputStore(ctx), name, kind)
		w.IsJobResult = job.GetStage().GetExports()
		w.IsInPipelineQueue = job.GetStage().GetFeeds()
		return w, nil
	}

	staging := r.connectorEnv().NewStagedSink(job)
	if staging == nil {
		return nil, processor.Fatal("the plan writes to a folder or a table, and the job has none")
	}
	return staging.Begin(ctx, r.WorkerName, path.Base(name), lease.GetSplits())
}

func firstStepInput(
	sourceReader *source.Reader, lease *workpb.Lease, job *workpb.JobContext, reads []processor.UpstreamInput,
) processor.Input {
	in := sourceReader.StepInput(lease.GetSplits())
	if len(lease.GetSplits()) > 0 {
		return in
	}

	// The batch reads the outputs of earlier stages, so the source's settings don't apply.
	in.Format = upstreamOutputFormat(lease, job)
	in.Csv = nil
	in.Columns = nil
	in.IsJSONDocuments = false
	in.Parts = nil
	in.RecordStartPattern = ""
	in.IsRecordPerFile = false
	if i := slices.IndexFunc(reads, func(read processor.UpstreamInput) bool { return read.TableName == "" }); i >= 0 {
		in.Parts = reads[i].Parts
	}
	return in
}

// upstreamOutputFormat returns the format of the outputs that a stage reads.
func upstreamOutputFormat(lease *workpb.Lease, job *workpb.JobContext) pb.Format {
	for _, ref := range lease.GetInputs() {
		if ref.GetKind() != workpb.OutputKind_OUTPUT_KIND_BYTES {
			return pb.Format_FORMAT_ARROW
		}
	}
	if f := job.GetStage().GetInputFormat(); f != pb.Format_FORMAT_UNSPECIFIED {
		return f
	}
	return pb.Format_FORMAT_LINES
}
