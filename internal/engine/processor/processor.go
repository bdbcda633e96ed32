// Package processor defines the interface of a step in a stage: its input, its output and its failures. The packages
// under processors/ implement steps. The plan decides which steps run, and over which input.
//
// For each attempt at a batch, the worker calls Step.Run with three values:
//
//   - An Attempt, which describes the batch and its limits, and has the callbacks for progress, logs and bad records.
//   - An Input, which lists the batch's Parts. Each Part is a range of a file or the output of an earlier step.
//   - An Output, which accepts either bytes or Arrow records.
//
// A step reports an error as a Failure, whose class determines whether and where the batch is retried. A step that
// calls the user's code once per record also follows the protocol of CallTracker.
package processor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/processor/keystate"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Step is one processor, prepared for one stage. Run is called once per attempt. Attempts may run
// concurrently, unless the step documents otherwise.
type Step interface {
	// Run reads all of in, and writes its results to out. It returns when everything that it started has
	// ended. An error other than a *Failure is retryable.
	Run(ctx context.Context, a *Attempt, in Input, out Output) error
	// Close frees the resources that the step keeps between batches.
	Close() error
}

// StepFunc is a step that keeps nothing between batches.
type StepFunc func(ctx context.Context, a *Attempt, in Input, out Output) error

// Run calls the function.
func (f StepFunc) Run(ctx context.Context, a *Attempt, in Input, out Output) error {
	return f(ctx, a, in, out)
}

// Close does nothing, because a StepFunc holds no resources.
func (StepFunc) Close() error { return nil }

// Records is a stream of Arrow record batches. All batches have the same schema, unless they come from a Python
// function that returns tables and declares no columns. A batch is valid until the next one is requested, unless
// the reader retains it. The stream ends after its first error.
type Records = iter.Seq2[arrow.RecordBatch, error]

// RowLocator is a record batch that can report the file and the offset of each of its rows. The offset is -1 if it is
// unknown. Locating a row costs as much as reading all rows before it.
type RowLocator interface {
	LocateRow(row int) (file string, offset int64)
}

// Input is a step's input: parts of one format, in source order.
type Input struct {
	// Format is the format of every part, and is never unspecified. It determines how a part is read: LINES, CSV
	// and JSON through Part.OpenText, PARQUET through Part.FetchLocalPath, and ARROW through Part.Records.
	Format pb.Format
	// Csv is the CSV dialect, with every option set. For JSON input, it holds the date formats. It is nil if the
	// input is a program's output.
	Csv *pb.Csv
	// IsCSVHeaderProven corresponds to HeaderProven in workpb.Plan.
	IsCSVHeaderProven bool
	// Columns lists the columns of the records, if they are known. The types have DuckDB's names.
	Columns []*workpb.Column
	// IsRecordPerFile means that each part is one file, and has one record that describes the file.
	IsRecordPerFile bool
	// IsJSONDocuments means that each part is a whole JSON file in any layout that DuckDB reads.
	IsJSONDocuments bool
	// RecordStartPattern matches the first line of each record in the format LINES. If it is empty, each line is a
	// record.
	RecordStartPattern string
	// HasMixedSchemas means that the Parquet files have different schemas. Each file is cast to Columns, with NULL for
	// its missing columns.
	HasMixedSchemas bool
	// IgnoresBadRecord reports whether an unreadable text record is dropped silently. It is nil unless the source has
	// ignore_errors. If it is set, unknown JSON fields are not errors.
	IgnoresBadRecord func(*BadRecord) bool
	// IsFromStream means that the parts come from a stream, whose columns may grow; see format.ColumnGrowth.
	IsFromStream bool
	// IgnoresUnknownFields means that JSON fields without a column are not errors, even if a step reads whole objects.
	IgnoresUnknownFields bool
	// MayEndSoon means that the batch is likely to end early at a failed call, so a step should follow ReadAheadLimit.
	MayEndSoon bool
	// MaxRecordBytes is the longest record allowed; never 0.
	MaxRecordBytes int64
	// FilesDir is the folder that contains the files that Part.FetchLocalPath returns. It is empty if the files are in
	// the worker's data roots.
	FilesDir string
	// OriginalFile names the file from which earlier steps produced this input, as the user wrote it (see
	// Part.UserPath). It is empty unless the input came from exactly one file.
	OriginalFile string
	// DirPlaceholderBase is the folder to which the placeholder {dir} is relative.
	DirPlaceholderBase string
	// Parts hold the batch's records, in source order.
	Parts []Part
	// PreselectedItems is set if the planner has already read the records and selected some by their values. The input
	// then has a single part, and the step uses these items instead of reading that part.
	PreselectedItems []InvocationInput
}

// InvocationInput is the input of one invocation of a program.
type InvocationInput struct {
	// File, Offset and Record are as in BadRecord.
	File   string
	Offset int64
	Record []byte
	// WholeRecordValues, ColumnValues and SequenceNumber are the values of the placeholders {}, {name} and {#}.
	WholeRecordValues, ColumnValues []string
	SequenceNumber                  int64
	// InvalidReason says why the program can't be run for this record. It is empty for a valid record.
	InvalidReason string
}

// Message is identical to textreader.Message, which has the documentation. It is declared twice because neither
// package may import the other.
type Message = struct {
	Bytes    int
	Position int64
	Envelope string
	Fault    string
}

// FetchedMessages holds consecutive messages from one partition.
type FetchedMessages struct {
	Text     []byte
	Messages []Message
}

// Part is a sequence of records: a split of a file, an output of an earlier stage, or the output of the previous
// step. The output of the previous step can be read only once. The other kinds can be read repeatedly.
//
// A part offers several ways to access its data, and the functions that don't apply to it are nil. Input.Format
// determines which of them a step can rely on.
type Part struct {
	// Name is the file's path, for messages; empty if there is no file.
	Name string
	// UserPath is the path as the user wrote it, for the column `filename`.
	UserPath string
	// HivePartitionPath is the part of UserPath whose folder names become columns, as in year=2024/. It is empty if
	// no folder name becomes a column.
	HivePartitionPath string
	// Offset is the position of the part's first record in the file. It counts bytes or rows, depending on how the
	// file is split.
	Offset int64
	// EstimatedBytes is the part's approximate size, for progress.
	EstimatedBytes int64
	// EstimatedRows is the approximate number of records if the part is the output of an earlier stage. Otherwise it is
	// 0.
	EstimatedRows int64
	// IsWholeFile means that the part covers an entire file.
	IsWholeFile bool

	// OpenFile opens the file that contains the part, which must be in the worker's data roots. It is nil if there is
	// no file.
	OpenFile func() (*os.File, error)
	// FetchLocalPath returns a local path for the file, fetching the file if necessary. It is nil if Name is already a
	// local path.
	FetchLocalPath func() (string, error)
	// Download copies the part's whole file to a new local file at the given path. It is nil unless the file is in
	// a bucket, on a web server or in an archive.
	Download func(ctx context.Context, path string) error
	// BorrowLocalCopy returns the path of a copy of the file, for a program to read. It is nil except on a host of `run
	// --ssh`. The caller must call release, even after an error.
	BorrowLocalCopy func(ctx context.Context) (path string, release func(), err error)
	// CheckUnchanged returns a failure of the class INPUT_MISSING if the file has changed since planning. Call it after
	// reading the file by its path.
	CheckUnchanged func() error

	// OpenText streams the part's text, and is nil if the part isn't text. The text is decompressed, and has no CSV
	// header or byte order mark. It consists of whole records, and only the last record may lack its newline. A
	// Read into a large buffer makes a single read from the file.
	OpenText func(ctx context.Context) (io.ReadCloser, error)
	// OpenTextWithHeader is like OpenText, but includes the byte order mark, the preamble and the header. It is nil
	// unless the part covers an entire file.
	OpenTextWithHeader func(ctx context.Context) (io.ReadCloser, error)
	// IsPlainLocalFile means that the file is local, and that OpenTextWithHeader returns its first PlannedFileBytes
	// unchanged. The file may have grown beyond them.
	IsPlainLocalFile bool
	PlannedFileBytes int64
	// IsCompressed means that OpenText decompresses the file.
	IsCompressed bool
	// CSVHeaderNames are the names in the header of this part's CSV file. It is nil if they match the input's Columns.
	CSVHeaderNames []string
	// Messages marks where each message ends in the part's text, if the text comes from a topic.
	Messages []Message
	// FetchMessages streams the same text as OpenText, together with its message boundaries. It is nil unless the part
	// is read directly from a topic. The envelope argument names the columns that Message.Envelope must have.
	FetchMessages func(ctx context.Context, envelope []string) iter.Seq2[FetchedMessages, error]

	// Records streams the part as Arrow records. It is set for ARROW and PARQUET, and nil for text.
	Records func(ctx context.Context) Records
	// LazyFileRecords is like Records, but yields a *LazyFileRecord, which reads the file's content only on demand. It
	// is nil unless the whole file is treated as one record.
	LazyFileRecords func(ctx context.Context) Records
	// FromRow and ToRow give the part's range of rows, [FromRow, ToRow). They are set for a Parquet file, and for
	// a file that is treated as one record.
	FromRow, ToRow int64
	// SliceRows returns a part for a different range of rows in the same Parquet file.
	SliceRows func(fromRow, toRow int64) Part
	// FloatColumnNames returns the lower-case names of a Parquet file's FLOAT and DOUBLE columns. It returns no names
	// if the file can't be read.
	FloatColumnNames func() []string
	// LegacyCalendarColumns names the columns of a Parquet file that may have old values in Spark's legacy calendar.
	LegacyCalendarColumns []string

	// OpenRemoteObject opens a Parquet file in a bucket, on a web server or in an archive. It is nil for other parts.
	// Package remoteparquet converts such a part to parts that can be read locally, with FetchLocalPath and
	// FloatColumnNames set.
	OpenRemoteObject func() (RemoteObject, error)
	// ResolveLakehouseFile prepares a file of a Delta or Iceberg table for reading by path, and is nil for other parts.
	// The returned part has Lakehouse set. Its FromRow and ToRow are row numbers in the file, which count the deleted
	// rows too.
	ResolveLakehouseFile func(ctx context.Context) (Part, error)
	Lakehouse            *LakehouseFile
}

// RemoteObject is one version of a file in a bucket or on a web server.
type RemoteObject struct {
	URL, Version string
	Size         int64 // in bytes
	// CopyRange writes exactly length bytes of the object, starting at offset, or fails. It is safe for concurrent use.
	CopyRange func(ctx context.Context, offset, length int64, to io.Writer) error
}

// UpstreamInput holds the records that one batch reads from the outputs of earlier stages.
type UpstreamInput struct {
	// TableName is the name under which queries see the records; empty for the input of the first step.
	TableName string
	// TotalBytes and TotalRecords are the totals over all outputs that the lease lists, before any partition is
	// selected.
	TotalBytes, TotalRecords int64
	// BroadcastID is an ID for these records, if every batch of the stage reads the same records. Otherwise it is
	// empty.
	BroadcastID string
	// Parts have the batch's records.
	Parts []Part
}

// SideTable is a small side table that a program or a function reads in addition to its input.
type SideTable struct {
	// Name is the table's name in the job.
	Name string
	// Path is where a program finds the table: a copy of the table's file, or a folder with copies of its files.
	Path string
	// Input is how a function reads the table's lines or records. It can be read any number of times.
	Input Input
}

// NewReadAttempt returns an Attempt with which to read the table's Input. That Attempt doesn't count what is read, and
// fails on any bad record.
func (t SideTable) NewReadAttempt() *Attempt {
	return &Attempt{ReportRead: func(int64, int64) {}, SkipBadRecord: func(bad *BadRecord) error {
		return Fatal("the table %s has a bad record: %s", t.Name, bad.Reason).MarkInSideTable()
	}}
}

// NewEmptyBatch returns an empty batch with the given schema.
func NewEmptyBatch(schema *arrow.Schema) arrow.RecordBatch {
	builder := array.NewRecordBuilder(memory.DefaultAllocator, schema)
	defer builder.Release()
	return builder.NewRecordBatch()
}

// Output receives a step's results. A step calls either Write or WriteRecords, never both. If it writes records,
// it must write at least one batch, possibly empty, so that later steps learn the columns.
type Output interface {
	// Write receives a program's bytes.
	io.Writer
	// WriteRecords receives records. Readers may retain them, so the step must not reuse their memory.
	WriteRecords(batch arrow.RecordBatch) error
}

// ErrNoMoreInputNeeded is returned by an Output whose reader needs no more, as after a LIMIT. It is not a failure.
var ErrNoMoreInputNeeded = errors.New("the next step needs no more input")

// Attempt describes the running attempt to a step. Its functions are safe for concurrent use.
type Attempt struct {
	// JobID is the job's identifier, as users see it.
	JobID string
	// Stage is the stage's name.
	Stage string
	// StepIndex is the step's position in its stage, counted from 0.
	StepIndex int
	// BatchNumber is the batch's number in its job. AttemptNumber says which attempt at the batch this is, counted from
	// 1.
	BatchNumber   uint64
	AttemptNumber uint32
	// The batch covers the positions [StartPosition, EndPosition).
	StartPosition, EndPosition int64

	// Threads is how many threads the step may use, at least 1.
	Threads int
	// LeasedGPUs are the GPUs that the lease reserves for all steps of the stage together.
	LeasedGPUs resources.GPUSet
	// GPUs names the GPUs of this step's process.
	GPUs []string
	// MemoryBytes is how much memory the step may use.
	MemoryBytes int64
	// OutputMemoryBytes is the part of MemoryBytes in which the stage's output holds rows. A query leaves it unused.
	OutputMemoryBytes int64
	// OutOfMemoryHint names the job's flags that help if the step runs out of memory. It is empty if none does.
	OutOfMemoryHint string

	// TimeZone is the job's time zone. If it is empty, UTC is used.
	TimeZone string
	// DefaultEnv replaces variables that a new process would inherit from the worker, and an empty value removes
	// the variable. The job's own variables take precedence. The map must not be changed.
	DefaultEnv map[string]string
	// TimeZoneFile is the worker's own file to which TZ in DefaultEnv refers, and which a sandbox must therefore show.
	// It is empty if the host has a file for the zone.
	TimeZoneFile string
	// Params are the job's parameters. They must not be changed.
	Params map[string]string
	// TempDir returns the attempt's temporary folder, and creates it on the first call.
	TempDir func() (string, error)

	// ProgramWorkDir returns the working directory for the job's programs, which holds the files that were uploaded
	// with the job. If this field is nil, or the function returns "", programs run in the worker's directory.
	ProgramWorkDir func() (folder string, err error)
	// IsOnCluster means that the worker's directory is not the one from which the user started the job.
	IsOnCluster bool
	// PythonModuleRoot returns the folder with the copies of the user's Python modules, each under its absolute path on
	// the client. If this field is nil, or the function returns "", there are no copies.
	PythonModuleRoot func() (folder string, err error)

	// SideTables are the small side tables of a program or a function.
	SideTables []SideTable
	// SideTableDir is the folder that holds the files of SideTables, if the step is a program.
	SideTableDir string

	// ReportRead reports progress. Its arguments are the records and bytes of input that the step has read since its
	// previous call.
	ReportRead func(records, bytes int64)
	// SetStatus sets a short description of the step's current activity.
	SetStatus func(text string)
	// ShowProgramProgress sets the progress display's entry for the program with the given process ID. Passing nil
	// removes the entry. It may be nil.
	ShowProgramProgress func(pid int, entry *pb.RunningProgram)
	// Shutdown detects that the worker is shutting down. A step must check it before it blames a failure on a
	// program or a Python function.
	Shutdown ShutdownSignals
	// IsRecalled reports whether the coordinator wants the lease back, so that a stream should write its checkpoint soon.
	// It may be nil.
	IsRecalled func() bool
	// ReportSpilledOutput reports the size of the output that a step holds on disk until a call has succeeded. A stream
	// cancels the step if that is too much. It is safe for concurrent use, and may be nil.
	ReportSpilledOutput func(bytes int64)
	// SetProgressSource registers a function that returns the fraction of the step's work that is done, or 0 if that is
	// unknown. Passing nil unregisters the function. SetProgressSource may be nil.
	SetProgressSource func(fractionDone func() float64)
	// ReportStreamStatus reports the status of a stream and its latest batches, which are nil before the first batch.
	// It keeps its arguments, so the caller must not modify them afterwards. It may be nil.
	ReportStreamStatus func(*pb.StreamStatus, *workpb.StreamBatches)
	// LogNote adds a stream's note to the job's log. Unlike the text passed to Log, the note doesn't count as a
	// program's output. It may be nil.
	LogNote func(*pb.Note)
	// Log appends whole lines to the job's log; may be nil.
	Log func(text []byte)
	// LogForItem is like Log, for the output of an invocation that handles a single item. It may be nil.
	LogForItem func(item string, text []byte)
	// AddToCounter adds to a custom counter.
	AddToCounter func(name string, delta int64)
	// EmitNote reports a note for the job's user. Duplicate notes are merged. It may be nil.
	EmitNote func(*pb.Note)
	// ReportDelivered reports the records, bytes and files that a stream has sent to its sink since the previous call.
	ReportDelivered func(*pb.Counters)

	// MarkLastBatch reports that no further batch or round follows, because the input of a serial stage has ended or an
	// iteration has finished.
	MarkLastBatch func()
	// ReportCheckpointedInput reports how many bytes of a stream's appended input the step's output covers, so that they
	// can be deleted. It may be nil.
	ReportCheckpointedInput func(bytes int64)
	// ReplacesDriver means that another driver may have written to the stream's sink since the step's input was written.
	ReplacesDriver bool
	// FinishOutput stores the output of a serial stage while the step keeps running. The step must not write
	// afterwards. It may be nil.
	FinishOutput func() error
	// IsStreamExecutor means that this attempt is an executor of a stream: it processes the portions of input that the
	// stream's driver sends to it.
	IsStreamExecutor bool
	// OnlyStartsProcess tells a Python function or a warm program to start its process, and to make no call.
	OnlyStartsProcess bool
	// MayReuseAcrossJobs means that the process of a Python function or a warm program may go on to serve other jobs.
	MayReuseAcrossJobs bool
	// UpstreamInputs holds the batch's input from earlier stages, in the order of StagePlan.reads.
	UpstreamInputs []UpstreamInput
	// IsOnlyBatch means that this is the stage's only batch, so nothing is worth caching for later batches.
	IsOnlyBatch bool
	// ReplaceLaterStages replaces all later stages of the job. A step may call it only if the plan marks its stage as
	// replanning.
	ReplaceLaterStages func(stages []*workpb.StagePlan)

	// IsSplittable means that the stage treats records independently, so the batch can be split.
	IsSplittable bool
	// MaySkipBadRecords means that the job may skip bad records.
	MaySkipBadRecords bool
	// MaySkipFailedInvocations means that the job may skip a record on which a program has failed. It applies to such
	// records instead of MaySkipBadRecords.
	MaySkipFailedInvocations bool
	// AreDeadLettersFull means that a stream must take no input, because it has no room for more dead letters.
	AreDeadLettersFull bool
	// RetriesOnOtherHost means that another host tries the batch if it fails. See Lease.retries_on_other_host.
	RetriesOnOtherHost bool
	// DiagnoseFullDisk notes whether the worker's disk is full. A step calls it when a program has failed, before it
	// removes the program's files, and appends the result to the failure's message. The result names the temporary
	// folder if that is full, or if the program's standard error mentions a full disk. DiagnoseFullDisk may be nil.
	DiagnoseFullDisk func(stderr string) string
	// SkipBadRecord reports a bad record. It returns nil if the job may skip the record. Otherwise it returns a FATAL
	// *Failure that lists the bad records, and Step.Run must return that failure.
	SkipBadRecord func(bad *BadRecord) error
	// SkipUncountedOverride replaces the default behavior of CountAndSkipBadRecord if it is not nil. It is set for a
	// batch that may end early, before the bad record.
	SkipUncountedOverride func(bad *BadRecord) error

	// SingleItem is set if the batch consists of a single item, such as one file. It holds the state that the steps
	// share.
	SingleItem *SingleItemState
	// ItemOutput is the output file of the single item, or of the latest item in a dry run. It is nil unless the job
	// names its output files.
	ItemOutput NamedOutput

	// KeyStates are the states of a stream's function with `state_by`. They are nil for all other steps.
	KeyStates *keystate.Table
	// Calls holds the retry policy and the call statistics for a step that calls the user's code.
	Calls *CallTracker
	// StepLimits holds the limits of the job, followed by those of each of its steps, as they were when the batch was
	// leased. If it is empty, no step has limits.
	StepLimits []*pb.StepLimits
	// WaitForRateLimit waits until the step's rate allows one more call. It is nil if the step has no rate.
	WaitForRateLimit func(ctx context.Context) error
	// WaitForStepRateLimit is like WaitForRateLimit, but can be used for any step of the stage. Its step argument is
	// the step's job_stage number from the plan. If WaitForStepRateLimit is nil, rates are ignored.
	WaitForStepRateLimit func(ctx context.Context, step uint32) error
}

// CountAndSkipBadRecord is like SkipBadRecord, for an input record that the step hasn't counted with ReportRead. It
// also counts the record as read, because the limit on bad records is a percentage of all records, including the bad
// ones.
func (a *Attempt) CountAndSkipBadRecord(bad *BadRecord) error {
	if a.SkipUncountedOverride != nil {
		return a.SkipUncountedOverride(bad)
	}
	a.ReportRead(1, 0)
	return a.SkipBadRecord(bad)
}

// BadRecord is a record that can't be read or processed.
type BadRecord struct {
	// File is the path of the file that contains the record. It is empty if there is no file.
	File string
	// Offset is the record's position in the file, in bytes or rows; -1 if it is unknown.
	Offset int64
	// Record is the whole record as in the file, or a row as JSON.
	Record []byte
	// Reason explains why the record is bad.
	Reason string
	// Cause is the text reader's error, such as textreader.TypeMismatches. It is nil if the record was readable, but a
	// step rejected it.
	Cause error
	// IsFailedInvocation means that the record is bad because a program's invocation for it has failed.
	IsFailedInvocation bool
	// IsLate means that the record has reached a stream after its window closed. No limit on bad records stops the stream
	// for it, so it may be skipped even without Attempt.MaySkipBadRecords.
	IsLate bool
	// Call and Trace describe the failed call if a Python function has failed on the record. If a program has
	// failed, Trace holds its standard error.
	Call  *pb.PythonCall
	Trace string
	// StdoutTail is the end of the standard output of a program that has failed on the record.
	StdoutTail string
}

// Failure is an error with a class. The class decides whether and where the batch is retried.
type Failure struct {
	// Class is how the attempt ended.
	Class pb.OutcomeClass
	// Detail is the report for the user.
	Detail *pb.Failure
	// IsInSideTable means that the problem is in a side table, not in the batch's input.
	IsInSideTable bool
	// MissingProcessor is set by MissingDriver, and becomes the outcome's field of the same name.
	MissingProcessor string
}

// MarkInSideTable sets IsInSideTable, and returns the failure.
func (f *Failure) MarkInSideTable() *Failure {
	f.IsInSideTable = true
	return f
}

// WithNoteKind attaches a note of the given kind to the failure, and returns the failure. The note's "reason" is the
// failure's message.
func (f *Failure) WithNoteKind(kind *note.Kind) *Failure {
	f.Detail.Notes = []*pb.Note{kind.New("reason", f.Error())}
	return f
}

// MarkTimedOut marks the failure of an invocation as a timeout, and returns the failure.
func (f *Failure) MarkTimedOut(limit time.Duration) *Failure {
	f.Detail.Notes = []*pb.Note{note.CallTimedOut.New("timeout", limit.String())}
	return f
}

// FailWithNote returns a failure with the given class and cause.
func FailWithNote(class pb.OutcomeClass, cause *pb.Note) *Failure {
	return &Failure{Class: class, Detail: &pb.Failure{Message: cause.GetText(), ExitStatus: -1, Notes: []*pb.Note{cause}}}
}

// Error is the failure's message.
func (f *Failure) Error() string { return f.Detail.GetMessage() }

// Fail returns a failure with the given class and a formatted message.
func Fail(class pb.OutcomeClass, format string, args ...any) *Failure {
	return &Failure{Class: class, Detail: &pb.Failure{Message: fmt.Sprintf(format, args...), ExitStatus: -1}}
}

// Fatal returns a failure that must not be retried, because a retry would fail in the same way.
func Fatal(format string, args ...any) *Failure {
	return Fail(pb.OutcomeClass_OUTCOME_CLASS_FATAL, format, args...)
}

// Ineligible returns the failure of a worker that can't run the stage, for example because it lacks a program or
// the output folder. Another worker may succeed.
func Ineligible(format string, args ...any) *Failure {
	return Fail(pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE, format, args...)
}

// InputMissing returns the failure for a missing or changed input. Another worker may have the input.
func InputMissing(format string, args ...any) *Failure {
	return Fail(pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, format, args...)
}

// FatalWithNote returns the failure of class FATAL that a note explains.
func FatalWithNote(n *pb.Note) error { return FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, n) }

// ForgedPlanError returns the failure for a plan that a correct worker could not have produced from the job.
func ForgedPlanError(format string, args ...any) error {
	return Fatal("the plan does not match the job: "+format+"; tell the operator, because the worker that planned it may be compromised",
		args...)
}
