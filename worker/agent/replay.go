package agent

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/worker/attempt"
)

// A replay runs one batch of an earlier job again on the user's machine, to reproduce a failure. It uses an Agent
// without a session: the lease and the job's context come from the coordinator's GetBatch, and are adjusted so that
// the replay leaves the job's store and output files untouched.

// replayMemoryDivisor limits the objects that a replay keeps in memory to 1/replayMemoryDivisor of Config.MemoryBytes.
const replayMemoryDivisor = 8

// Replay runs one batch as a worker with this config would, and passes the outcome and the output to handleResult.
// It never writes to config.Store. If the job has a sink, the output is the content of the sink's files. If
// letter is not nil, the batch consists only of that dead letter's record.
func Replay(
	ctx context.Context,
	config Config,
	batch *workpb.GetBatchResponse,
	letter *pb.DeadLetter,
	handleResult func(*workpb.Outcome, []processor.Part) error,
) error {
	config = config.withDefaults()
	if err := config.Validate(); err != nil {
		return err
	}

	folder, err := temp.Open(config.TempDir)
	if err != nil {
		return err
	}
	scratch, err := store.OpenFolderWithoutSync(filepath.Join(folder.Path(), "store"))
	if err != nil {
		return errors.Join(err, folder.Close())
	}

	overlay := &overlayStore{Store: store.NewMemoryWithSpill(config.MemoryBytes/replayMemoryDivisor, scratch), lowerStore: config.Store}
	a := &Agent{config: config, logger: config.Logger, tempFolder: folder, store: overlay}
	a.initRunner()
	// Always verify the plan, because it comes from a worker and now runs on the client's machine.
	a.runner.VerifyLease = a.verifyLease

	err = a.replayBatch(ctx, proto.CloneOf(batch), letter, handleResult)
	err = errors.Join(err, a.runner.Close())
	a.processPool.Close()
	return errors.Join(err, a.sqlEngine.Close(), a.store.Close(), folder.Close())
}

func (a *Agent) replayBatch(
	ctx context.Context,
	batch *workpb.GetBatchResponse,
	letter *pb.DeadLetter,
	handleResult func(*workpb.Outcome, []processor.Part) error,
) error {
	job := batch.GetContext()
	lease := batch.GetLease()
	if protocol.TracksItemsByValue(job.GetPlan().GetBookmark()) && lease.GetRange().GetStage() == 1 {
		return errors.New("the values of an incremental job can't be replayed: run its program with the value that `millrace dead list` shows")
	}

	if letter != nil {
		if err := a.narrowLeaseToDeadLetter(ctx, job, lease, letter); err != nil {
			return err
		}
	}
	// Capture the output instead of writing the sink's files.
	if job.GetStage().GetOutput() == workpb.OutputKind_OUTPUT_KIND_FILES {
		job.Stage.Output = workpb.OutputKind_OUTPUT_KIND_BYTES
		if connectorspec.TraitsForSink(job.GetSpec().GetSink()).CommitMode == connectorspec.CommitRows {
			job.Stage.Output = workpb.OutputKind_OUTPUT_KIND_ARROW
		}
	}
	// Disable early stops and retries, so that the replay reports the first failed call.
	if calls := job.GetStage().GetCalls(); calls != nil {
		calls.MayStop = false
		calls.Retries = 0
	}

	limited, stop := withLeaseTimeout(ctx, lease)
	defer stop()
	progress := &attempt.ProgressTracker{Shutdown: processor.ShutdownSignals{ExitWaitInterrupted: ctx.Done()}}
	outcome := a.runner.Run(limited, lease, job, progress)
	var parts []processor.Part
	if outcome.GetOutput() != nil {
		parts = exchange.ToInputParts(a.store, []*workpb.Output{outcome.GetOutput()})
	}
	return handleResult(outcome, parts)
}

// overlayStore is a private, writable store on top of a read-only store.
type overlayStore struct {
	store.Store
	lowerStore store.Store
}

// Read reads from the first store that has the object.
func (s *overlayStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	object, err := s.Store.Read(ctx, name, offset, length)
	if errors.Is(err, store.ErrMissing) {
		return s.lowerStore.Read(ctx, name, offset, length)
	}
	return object, err
}

// narrowLeaseToDeadLetter changes a lease so that it reads only a dead letter's record. The lease reads the original
// file if that file is available and unchanged. Otherwise it reads a new file with the dead letter's text.
func (a *Agent) narrowLeaseToDeadLetter(ctx context.Context, job *workpb.JobContext, lease *workpb.Lease, letter *pb.DeadLetter) error {
	lease.Batch = letter.GetBatch()
	lease.Attempt = max(letter.GetAttempt(), 1)
	lease.DeadLetterBudget = 0

	i := slices.IndexFunc(lease.GetSplits(), func(s *workpb.Split) bool { return s.GetSource().Place() == letter.GetFile() })
	if i < 0 {
		return fmt.Errorf("the record comes from %s, which its batch did not read", letter.GetFile())
	}

	fragment := lease.GetSplits()[i].GetSource()
	_, plan := protocol.ScannedSourceAndPlan(job)
	if plan.GetFormat() == pb.Format_FORMAT_FILES { // the record is the whole file
		lease.Splits = lease.GetSplits()[i : i+1]
		return nil
	}
	// Read a message from its topic, because the dead letter lacks the message's key and headers.
	if partition := fragment.GetPartition(); partition != nil {
		at := letter.GetOffset() - partition.From
		lease.Splits = []*workpb.Split{{From: at, To: at + 1, Source: fragment}}
		return nil
	}
	// If the record had a batch of its own, the lease already reads only that record.
	hadOwnBatch := letter.GetAttempts() > 0
	if hadOwnBatch && a.canReadOriginalInput(ctx, job, fragment) {
		return nil
	}

	// Fall back to the text in the dead letter.
	record := protocol.DeadLetterRecord(letter)
	if int64(len(record)) < letter.GetRecordSizeBytes() {
		return fmt.Errorf("only the first %d of the record's %d bytes were kept, and %s is missing here or has changed",
			len(record), letter.GetRecordSizeBytes(), letter.GetFile())
	}
	if formats.Lookup(plan.GetFormat()).IsBinary() {
		return fmt.Errorf("replaying a row of %s needs its file, but %s is missing here or has changed",
			jobspec.EnumShortName(plan.GetFormat()), letter.GetFile())
	}

	dialect, err := format.InputDialect(processor.Input{Format: plan.GetFormat(), Csv: plan.GetCsv()})
	if err != nil {
		return err
	}
	header := csvHeaderForDeadLetter(plan, dialect, fragment, letter)
	a.runner.ReplayRecordOffset = letter.GetOffset() - int64(len(header))
	text := slices.Concat(header, bytes.TrimSuffix(record, []byte("\n")), []byte{dialect.Newline()})
	return a.replaceInputWithText(ctx, job, lease, fragment, text)
}

// canReadOriginalInput reports whether a replay can read a fragment from the same place as the job did.
func (a *Agent) canReadOriginalInput(ctx context.Context, job *workpb.JobContext, fragment *workpb.Fragment) bool {
	return fragment.GetUnit() == workpb.Unit_UNIT_RECORDS || isUploaded(job, fragment) || a.isFileUnchanged(ctx, fragment)
}

// isFileUnchanged reports whether a file can be read here, and is unchanged since planning.
func (a *Agent) isFileUnchanged(ctx context.Context, fragment *workpb.Fragment) bool {
	now, err := source.WithCurrentStats(ctx, fragment, a.config.DataRoots)
	return err == nil && proto.Equal(now, fragment)
}

func isUploaded(job *workpb.JobContext, fragment *workpb.Fragment) bool {
	return slices.ContainsFunc(job.GetUploads(), func(u *pb.Upload) bool {
		return !u.GetProgram() && u.GetPath() == source.ContainingFile(fragment).GetPath()
	})
}

// csvHeaderForDeadLetter returns the CSV header to put before a dead letter's record in a file of its own. It returns
// nil for a record at offset 0, which already includes the header.
func csvHeaderForDeadLetter(plan *workpb.Plan, dialect *textreader.Dialect, fragment *workpb.Fragment, letter *pb.DeadLetter) []byte {
	if plan.GetFormat() != pb.Format_FORMAT_CSV || !plan.GetCsv().GetHeader() || letter.GetOffset() == 0 {
		return nil
	}
	names := format.ColumnNames(plan.GetColumns())
	if n := int(fragment.GetHeader()); n > 0 && n <= len(plan.GetHeaders()) {
		names = plan.GetHeaders()[n-1].GetNames()
	}
	return dialect.AppendRecord(nil, names)
}

// replaceInputWithText makes a lease read the given text instead of its file. To do so, it stores the text as an upload
// under the file's path.
func (a *Agent) replaceInputWithText(
	ctx context.Context, job *workpb.JobContext, lease *workpb.Lease, fragment *workpb.Fragment, text []byte,
) error {
	size := int64(len(text))
	table := protocol.ScannedTable(job)
	src, plan := protocol.ScannedSourceAndPlan(job)
	// Appending is enough, because the last upload of a path overrides earlier ones.
	job.Uploads = append(job.GetUploads(), &pb.Upload{
		Path: fragment.GetPath(), Name: fragment.GetName(), SizeBytes: size, ModifiedUnixNanos: fragment.GetModifiedUnixNanos(),
		Table: table != nil, TableName: table.GetName(),
	})

	// Describe the fragment as a plain, uncompressed file with an unknown number of records.
	fragment.SizeBytes = size
	fragment.Extent = size
	fragment.Records = -1
	fragment.Compression = pb.Compression_COMPRESSION_NONE
	fragment.Whole = false
	fragment.Numbered = false
	fragment.Assumed = false
	fragment.Section = nil
	fragment.Member = nil
	lease.Splits = []*workpb.Split{{To: size, Source: fragment}}
	if csv := plan.GetCsv(); csv != nil {
		csv.Skip = nil
	}
	src.Encoding = "" // the text is already decoded

	object := jobdata.UploadName(job.GetJob(), len(job.GetUploads())-1)
	return a.store.Create(ctx, object, jobdata.NewUploadEncoder(bytes.NewReader(text)))
}
