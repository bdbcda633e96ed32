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
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// batchRun is the state of an attempt that runs a stage's steps. All of this state is in one struct, because
// allocations are most of the cost of a small batch.
type batchRun struct {
	runner   *Runner
	lease    *workpb.Lease
	job      *workpb.JobContext
	progress *ProgressTracker
	outcome  *workpb.Outcome

	stepAttempt             processor.Attempt
	outputCounter           recordCounter
	deadLetters             deadLetterWriter
	typeMismatches          typeMismatchCollector
	recordsCalledAgainCount int64 // the number of records that were called more than once
	hadNothingToDo          bool  // a step has returned processor.ErrItemSkipped

	tempDirOnce sync.Once
	tempDirPath string // empty until a step asks for the folder
	tempDirErr  error
}

// initStepAttempt fills in the processor.Attempt that the steps see.
func (b *batchRun) initStepAttempt(files *uploads.JobFiles, reads []processor.UpstreamInput) {
	r := b.runner
	lease := b.lease
	job := b.job
	progress := b.progress
	stage := job.GetStage()
	cut := stage.GetCut()
	slots := min(max(int(lease.GetSlots()), 1), r.Slots)
	maySkipRecords := lease.GetDeadLetterBudget() > 0

	b.stepAttempt = processor.Attempt{
		// Which batch this is.
		JobID: job.GetJobId(), Stage: stage.GetName(), Params: job.GetSpec().GetParams(), TimeZone: job.GetSpec().GetTimeZone(),
		BatchNumber: uint64(lease.GetBatch()), AttemptNumber: lease.GetAttempt(), IsOnlyBatch: isOnlyBatchOfStage(lease, stage),
		StartPosition: lease.GetRange().GetFrom(), EndPosition: lease.GetRange().GetTo(), ReplacesDriver: lease.GetReplacesDriver(),

		// What the steps may use.
		Threads: slots, LeasedGPUs: resources.GPUSet(lease.GetGpuMask()), TempDir: b.ensureTempDir,
		UpstreamInputs: reads, ProgramWorkDir: files.FetchWorkDirFiles, PythonModuleRoot: files.FetchPythonModules,
		Shutdown: progress.Shutdown, IsRecalled: progress.IsRecalled.Load,
		MemoryBytes: r.usableMemoryBytes(job) * int64(slots) / int64(r.Slots),

		// How they report progress and results.
		ReportRead: progress.addInputRead, ReportDelivered: progress.addSinkDeliveries, AddToCounter: progress.addToCustomCounter,
		SetStatus: progress.setStatus, ShowProgramProgress: progress.setRunningProgram, EmitNote: progress.addNote,
		Log:                     func(text []byte) { b.logProgramOutput("", text) },
		LogForItem:              b.logProgramOutput,
		MarkLastBatch:           func() { b.outcome.IsLast = true },
		ReportCheckpointedInput: func(bytes int64) { b.outcome.CheckpointedInputBytes = bytes },
		ReplaceLaterStages:      func(stages []*workpb.StagePlan) { b.outcome.Plan = &workpb.Plan{Stages: stages} },

		// How they handle failures.
		SkipBadRecord:            b.skipBadRecord,
		MaySkipBadRecords:        maySkipRecords,
		AreDeadLettersFull:       lease.GetDeadLettersFull(),
		MaySkipFailedInvocations: (maySkipRecords || lease.GetExemptsFailedInvocations()) && !stage.GetInvocations().GetOfItems(),
		IsSplittable:             cut.GetRule() != workpb.CutRule_CUT_RULE_ONE && !cut.GetSeen() && !cut.GetSerial(),
		StepLimits:               jobspec.NewLimitsByStep(job.GetSpec()),
		RetriesOnOtherHost:       lease.GetRetriesOnOtherHost(),
		OutOfMemoryHint:          advice.ForQueryOutOfMemory(job.GetSpec(), stage),
		DiagnoseFullDisk:         func(stderr string) string { return r.diagnoseFullDisk(progress, stderr) },
	}

	// On a host of `run --ssh`, modules come from the user's machine rather than from uploads.
	if origin := r.DataRoots.Origin(); origin != nil {
		b.stepAttempt.PythonModuleRoot = func() (string, error) { return origin.HostPath("/"), nil }
	}
	if cut.GetSerial() { // a stream
		b.stepAttempt.ReportStreamStatus = progress.setStreamStatus
		b.stepAttempt.LogNote = func(n *pb.Note) { b.appendToJobLog("", []byte(n.GetText()+"\n")) }
	}
	if stage.GetByItem() {
		b.stepAttempt.SingleItem = &processor.SingleItemState{}
	}
	if r.AwaitRatePermit != nil {
		b.stepAttempt.WaitForStepRateLimit = b.awaitRatePermit
	}
}

// awaitRatePermit waits until a step's rate allows one more call.
func (b *batchRun) awaitRatePermit(ctx context.Context, step uint32) error {
	began := time.Now()
	err := b.runner.AwaitRatePermit(ctx, b.job.GetJob(), step)
	b.progress.rateLimitWaitNanos.Add(int64(time.Since(began)))
	return err
}

// skipBadRecord sends a record to the dead letters. It fails if the job allows no more bad records.
func (b *batchRun) skipBadRecord(bad *processor.BadRecord) error {
	if bad.IsLate {
		b.progress.countLateRecord(bad)
		return b.deadLetters.addSkippedRecord(bad)
	}
	if b.typeMismatches.tryWidenColumnTypesFor(bad) {
		// The job will restart with wider types. Keep reading, because the rest of the batch may need even wider
		// ones.
		return nil
	}

	// A stream must fail at the first bad record over the limit, because its results become visible immediately.
	failImmediately := b.job.GetStage().GetCut().GetSerial()
	b.progress.recordFirstFailedCall(bad)
	if err := b.progress.countBadRecord(format.BadRecordToProto(bad), b.lease, failImmediately); err != nil {
		return err
	}
	return b.deadLetters.addSkippedRecord(bad)
}

func (b *batchRun) appendToJobLog(item string, text []byte) {
	proof := b.runner.LeaseProof(b.lease)
	b.runner.JobLogs.Append(proof, b.job.GetStage().GetName(), uint64(b.lease.GetBatch()), b.lease.GetAttempt(), item, text)
}

func (b *batchRun) logProgramOutput(item string, text []byte) {
	b.appendToJobLog(item, text)
	if b.runner.OnProgramOutput != nil {
		b.runner.OnProgramOutput(&pb.LogEntry{
			Time: timestamppb.Now(), Worker: b.runner.WorkerName, Stage: b.job.GetStage().GetName(), Item: item,
			Batch: uint64(b.lease.GetBatch()), Attempt: b.lease.GetAttempt(), Text: strings.ToValidUTF8(string(text), "\uFFFD"),
		})
	}
}

// ensureTempDir creates the temporary folder on first use, because creating it takes longer than a small batch.
func (b *batchRun) ensureTempDir() (string, error) {
	b.tempDirOnce.Do(func() { b.tempDirPath, b.tempDirErr = os.MkdirTemp(b.runner.TempFolder.Path(), "temp-") })
	return b.tempDirPath, b.tempDirErr
}

func (b *batchRun) removeTempDir() {
	if err := sandboxdir.Discard(b.tempDirPath); err != nil {
		slog.Warn("temporary files could not be removed", "folder", b.tempDirPath, "error", err)
	}
}

// recordOrLogReaderNote records a note from the source's reader. If the note explains why the reader is waiting, it is
// logged instead, because a recorded note reaches the user only when the batch ends.
func (b *batchRun) recordOrLogReaderNote(n *pb.Note) {
	if note.WaitingForTransactions.Is(n) {
		b.logProgramOutput("", []byte(n.GetText()+"\n"))
		return
	}
	b.progress.addNote(n)
}
