package attempt

import (
	"cmp"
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
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// process runs the steps of a stage over the lease's input.
func (r *Runner) process(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.Files,
	live *Live,
	outcome *workpb.Outcome,
) error {
	outcome.Input = protocol.Clip(inputOf(lease.GetSplits(), givenName), protocol.MaxProgressBytes)
	live.setInput(outcome.Input)
	stage, err := r.stage(lease, job)
	if err != nil {
		return err
	}
	defer r.stages.release(stage)
	reads, err := r.reads(ctx, lease, job, &stage.outputs)
	if err != nil {
		return err
	}
	values, err := r.valuesOf(ctx, lease, job)
	if err != nil {
		return err
	}
	name := output.Name(lease.GetRange(), lease.GetFence())
	out, err := r.output(ctx, name, lease, job)
	if errors.Is(err, processor.ErrNothingToDo) {
		out.Abandon()
		return nil
	} else if err != nil {
		return err
	}
	if noter, is := out.(sink.Noter); is {
		noter.OnNote(live.note)
	}
	if job.GetStage().GetPieces() {
		out = inPieces(out, lease, job)
	}
	b := &batch{
		runner: r, lease: lease, job: job, live: live, outcome: outcome,
		tap: tap{Output: out}, letters: letters{ctx: ctx, store: r.Store, lease: lease}, wider: newRestart(lease, job),
	}
	defer b.removeTempDir()
	if job.GetStage().GetExports() {
		b.tap.Output = format.Export(out)
	}
	from := stage.source
	if files != nil {
		from = r.reader(job, files)
	}
	from = from.WithNotes(b.noteOfSource)
	links, last := b.tap.insert(stage.links)
	b.describe(files, reads)
	if w, ok := out.(*exchange.Writer); ok && job.GetStage().GetOutput() == workpb.OutputKind_OUTPUT_KIND_KEYED {
		b.configureShuffle(w)
	}
	b.attempt.Output, _ = out.(processor.NamedOutput)
	if b.attempt.Output == nil {
		b.attempt.Output = sink.Preview(ctx, r.Roots, job, lease.GetSplits(), out)
	}
	if job.GetStage().GetCut().GetSerial() {
		early := &earlyWriter{writer: out, drop: func(o *workpb.Output) { exchange.Drop(ctx, r.Store, o) }}
		out = early
		b.attempt.FinishOutput = early.finish
	}
	in := input(from, lease, job, reads)
	in.Values = values
	if job.GetStage().GetCalls() != nil && lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS {
		err = (&calling{batch: b, source: from}).run(ctx, &stage.futile, links, in, last)
	} else {
		err = b.runSteps(ctx, links, in, last)
	}
	return b.finish(ctx, cmp.Or(b.wider.failure(), err), out, name, links[len(links)-1].Headed)
}

// An attempt sorts its output in 1/sortMemoryShare of its memory.
const sortMemoryShare = 8

// configureShuffle chooses the codec of a keyed output, and sets memory aside for sorting its rows by partition.
func (b *batch) configureShuffle(w *exchange.Writer) {
	if protocol.AllowsBitPacking(b.job.GetStage()) {
		w.PackIntegers()
	}
	b.attempt.OutputMemoryBytes = min(b.attempt.MemoryBytes/sortMemoryShare, exchange.MaxSortBytes)
	w.SortPartitions(exchange.SortLimits{
		MemoryBytes: b.attempt.OutputMemoryBytes, TempDir: b.runner.Temp.Path(), MaxTempBytes: b.runner.MaxSpillBytes,
	})
}

// finish ends a batch whose steps have returned. It runs all checks before it finishes the output, because a
// finished output may be visible at once.
func (b *batch) finish(ctx context.Context, err error, out writer, name string, headed bool) error {
	if err == nil {
		planner.CheckLaterTables(ctx, b.job.GetStage(), b.attempt.Position == 0, b.runner.Roots, b.live.note)
		err = b.live.tooManySkipped(b.lease.GetMaySkip())
	}
	if err != nil || b.stoppedAtStart() {
		out.Abandon()
		b.letters.abandon()
		return err
	}
	if err := b.finishOutput(ctx, out, name); err != nil {
		return err
	}
	b.countOutput(out, headed)
	return ctx.Err()
}

// finishOutput stores the batch's dead letters and its output, and adds both to the outcome.
func (b *batch) finishOutput(ctx context.Context, out writer, name string) (err error) {
	_, writing := telemetry.StartChildSpan(ctx, "write")
	defer writing.End()
	b.outcome.Letters, err = b.letters.finish()
	if err != nil {
		out.Abandon()
		return err
	}
	if b.job.GetStage().GetReplans() || b.idle {
		out.Abandon()
	} else {
		b.outcome.Output, err = out.Finish()
		if err != nil {
			return err
		}
	}
	return exchange.Spill(ctx, b.runner.Store, name, b.outcome.GetOutput())
}

// countOutput sets the outcome's counters. If headed is true, the output's first line is a header.
func (b *batch) countOutput(out writer, headed bool) {
	outcome := b.outcome
	live := b.live
	records := b.tap.total()
	if records > 0 && headed {
		records--
	}
	if outcome.Output != nil {
		outcome.Output.Records = records
	}
	outcome.Counters = &pb.Counters{RecordsOut: records, BytesOut: outcome.GetOutput().GetBytes(), RecordsRepeated: b.repeated}
	if staged, ok := out.(stagedFiles); ok {
		outcome.Counters.FilesOut = int64(staged.Files())
		if n := staged.Misnamed(); n != nil {
			live.note(n)
		}
	}
	if b.job.GetStage().GetCut().GetSerial() {
		outcome.Counters = &pb.Counters{
			RecordsOut: live.sinkRecords.Load(),
			BytesOut:   live.sinkBytes.Load(),
			FilesOut:   live.sinkFiles.Load(),
		}
	}
}

// stagedFiles is an output that goes to a folder.
type stagedFiles interface {
	Files() int
	Misnamed() *pb.Note
}

func (r *Runner) output(ctx context.Context, name string, lease *workpb.Lease, job *workpb.JobContext) (writer, error) {
	if kind := job.GetStage().GetOutput(); kind != workpb.OutputKind_OUTPUT_KIND_FILES {
		w := exchange.Create(ctx, r.outputs(ctx), name, kind)
		w.IsResult = job.GetStage().GetExports()
		w.IsQueued = job.GetStage().GetFeeds()
		return w, nil
	}
	to := r.env().Staging(job)
	if to == nil {
		return nil, processor.Fatal("the plan writes to a folder or a table, and the job has none")
	}
	return to.Begin(ctx, r.Worker, path.Base(name), lease.GetSplits())
}

// input returns the input of a lease's first step.
func input(from *source.Reader, lease *workpb.Lease, job *workpb.JobContext, reads []processor.Read) processor.Input {
	in := from.Input(lease.GetSplits())
	if len(lease.GetSplits()) > 0 {
		return in
	}
	in.Format = collectedFormat(lease, job)
	in.Csv = nil
	in.Columns = nil
	in.Documents = false
	in.Parts = nil
	in.RecordStart = ""
	in.Files = false
	if i := slices.IndexFunc(reads, func(read processor.Read) bool { return read.Table == "" }); i >= 0 {
		in.Parts = reads[i].Parts
	}
	return in
}

// collectedFormat returns the format of the outputs that a stage reads.
func collectedFormat(lease *workpb.Lease, job *workpb.JobContext) pb.Format {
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
