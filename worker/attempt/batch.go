package attempt

import (
	"context"
	"log/slog"
	"os"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// batch is the state of an attempt that runs a stage's steps. All of this state is in one struct, because
// allocations are most of the cost of a small batch.
type batch struct {
	runner  *Runner
	lease   *workpb.Lease
	job     *workpb.JobContext
	live    *Live
	outcome *workpb.Outcome

	attempt  processor.Attempt
	tap      tap
	letters  letters
	wider    restart
	repeated int64 // the number of records that were called more than once
	idle     bool  // a step has returned processor.ErrNothingToDo

	tempOnce sync.Once
	tempPath string // empty until a step asks for the folder
	tempErr  error
}

// describe fills in the processor.Attempt that the steps see.
func (b *batch) describe(files *uploads.Files, reads []processor.Read) {
	r := b.runner
	lease := b.lease
	job := b.job
	live := b.live
	cut := job.GetStage().GetCut()
	slots := min(max(int(lease.GetSlots()), 1), r.Slots)
	b.attempt = processor.Attempt{
		JobID: job.GetJobId(), Stage: job.GetStage().GetName(), Params: job.GetSpec().GetParams(),
		Batch: uint64(lease.GetBatch()), Number: lease.GetAttempt(),
		Position: lease.GetRange().GetFrom(), EndPosition: lease.GetRange().GetTo(),
		TimeZone: job.GetSpec().GetTimeZone(), Threads: slots, MemoryBytes: r.memory(job) * int64(slots) / int64(r.Slots),
		OnlyBatch: onlyBatch(lease, job.GetStage()), Reads: reads, Programs: files.Programs, ModuleRoot: files.ModuleRoot,
		Read: live.read, Delivered: live.delivered, Status: live.setStatus, Count: live.count, Note: live.note,
		MaySkip: lease.GetMaySkip() > 0, Divisible: cut.GetRule() != workpb.CutRule_CUT_RULE_ONE && !cut.GetSeen() && !cut.GetSerial(),
		Skip: b.skip, Log: b.log, TempDir: b.tempDir, Show: live.show, Shutdown: live.Shutdown,
		TriesElsewhere: lease.GetTriesElsewhere(),
		CheckDisk:      func(stderr string) string { return r.checkDisk(live, stderr) },
		Last:           func() { b.outcome.Last = true },
		Replan:         func(stages []*workpb.StagePlan) { b.outcome.Plan = &workpb.Plan{Stages: stages} },
	}
	if origin := r.Roots.Origin(); origin != nil {
		b.attempt.ModuleRoot = func() (string, error) { return origin.Path("/"), nil }
	}
	if cut.GetSerial() {
		b.attempt.Stream, b.attempt.LogNote = live.setStream, func(n *pb.Note) { b.appendLog([]byte(n.GetText() + "\n")) }
	}
	b.attempt.MaySkipInvocations = (b.attempt.MaySkip || lease.GetMaySkipInvocations()) && !job.GetStage().GetInvocations().GetOfItems()
	if job.GetStage().GetByItem() {
		b.attempt.Single = &processor.Single{}
	}
	b.attempt.MemoryRemedy = advice.ForQueryMemory(job.GetSpec(), job.GetStage())
	b.attempt.LeasedGPUs = needs.Devices(lease.GetGpus())
	if r.Permit != nil {
		b.attempt.PermitStep = b.permit
	}
}

// permit waits until a step's rate allows one more call.
func (b *batch) permit(ctx context.Context, step uint32) error {
	began := time.Now()
	err := b.runner.Permit(ctx, b.job.GetJob(), step)
	b.live.rateWait.Add(int64(time.Since(began)))
	return err
}

func (b *batch) skip(bad *processor.BadRecord) error {
	if b.wider.take(bad) {
		// The job will restart with wider types. Keep reading, because the rest of the batch may need even wider
		// ones.
		return nil
	}
	// A stream must fail at the first bad record over the limit, because its results become visible immediately.
	atOnce := b.job.GetStage().GetCut().GetSerial()
	b.live.keepFirstCall(bad)
	if err := b.live.skip(format.ReportOf(bad), b.lease, atOnce); err != nil {
		return err
	}
	return b.letters.skipped(bad)
}

func (b *batch) appendLog(text []byte) {
	b.runner.Logs.Append(b.runner.Proof(b.lease), b.job.GetStage().GetName(), uint64(b.lease.GetBatch()), b.lease.GetAttempt(), text)
}

func (b *batch) log(text []byte) {
	b.appendLog(text)
	if b.runner.ProgramOutput != nil {
		b.runner.ProgramOutput(&pb.LogEntry{
			Time: timestamppb.Now(), Worker: b.runner.Worker, Stage: b.job.GetStage().GetName(),
			Batch: uint64(b.lease.GetBatch()), Attempt: b.lease.GetAttempt(), Text: strings.ToValidUTF8(string(text), "\uFFFD"),
		})
	}
}

// tempDir creates the temporary folder on first use, because creating it takes longer than a small batch.
func (b *batch) tempDir() (string, error) {
	b.tempOnce.Do(func() { b.tempPath, b.tempErr = os.MkdirTemp(b.runner.Temp.Path(), "temp-") })
	return b.tempPath, b.tempErr
}

func (b *batch) removeTempDir() {
	if err := sandboxdir.Discard(b.tempPath); err != nil {
		slog.Warn("temporary files could not be removed", "folder", b.tempPath, "error", err)
	}
}

// noteOfSource records a note from the source's reader. If the note explains why the reader is waiting, it is
// logged instead, because a recorded note reaches the user only when the batch ends.
func (b *batch) noteOfSource(n *pb.Note) {
	if note.WaitingForTransactions.Is(n) {
		b.log([]byte(n.GetText() + "\n"))
		return
	}
	b.live.note(n)
}
