// Package processor defines a step of a stage: its input, its output and its failures. The packages
// in processors implement steps. The plan decides which steps run, and over which input.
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
	"github.com/millrace/millrace/internal/needs"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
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

// Close has nothing to free.
func (StepFunc) Close() error { return nil }

// Records is a stream of Arrow record batches. All batches have the same schema, except for tables from a Python
// function that declares no columns. A batch is valid until the next one is requested, unless the reader retains
// it. The stream ends after its first error.
type Records = iter.Seq2[arrow.RecordBatch, error]

// Placed is a record batch that can locate its rows in their file. The offset is -1 if it is unknown. Locating a
// row costs as much as reading all rows before it.
type Placed interface {
	Place(row int) (file string, offset int64)
}

// Input is a step's input: parts of one format, in source order.
type Input struct {
	// Format of every part: LINES, CSV, JSON (text, by Part.Open), PARQUET (by
	// Part.Path) or ARROW (by Part.Records). Never unspecified.
	Format pb.Format
	// Csv is the complete CSV dialect; nil for a program's output. For JSON it has the date formats.
	Csv *pb.Csv
	// Columns of the records, if known, with DuckDB's type names.
	Columns []*workpb.Column
	// Files means that each part is one file, and has one record that describes the file.
	Files bool
	// Documents means that each part is a whole JSON file in any layout that DuckDB reads.
	Documents bool
	// RecordStart matches the first line of each record in the format LINES. If it is empty, each line is a
	// record.
	RecordStart string
	// Mixed means that the Parquet files have different schemas. Each file is cast to Columns, with NULL for
	// its missing columns.
	Mixed bool
	// Ignores reports whether an unreadable text record is dropped silently. It is nil unless the source has
	// ignore_errors. If it is set, unknown JSON fields are not errors.
	Ignores func(*BadRecord) bool
	// Follows means that the parts come from a stream. An unknown field then produces a note instead of a bad
	// record.
	Follows bool
	// MaxRecordBytes is the longest record allowed; never 0.
	MaxRecordBytes int64
	// Folder contains the files of Part.Path; empty if they are in the data roots.
	Folder string
	// MadeOf is the Part.Given of the single file from which earlier steps produced this input. It is empty if
	// there is no such file.
	MadeOf string
	// DirFolder is the folder to which the placeholder {dir} is relative.
	DirFolder string
	// Parts of the batch.
	Parts []Part
	// Values replace the content of the only part, if the planner has selected the records by value.
	Values []Value
}

// Value is the input of one run of a program.
type Value struct {
	// File, Offset and Record are as in BadRecord.
	File   string
	Offset int64
	Record []byte
	// Whole, Columns and Number are the values of the placeholders {}, {name} and {#}.
	Whole, Columns []string
	Number         int64
	// Fault says why the program can't be run for the record; usually empty.
	Fault string
}

// Message is identical to reader.Message, which has the documentation. It is declared twice because neither
// package may import the other.
type Message = struct {
	Bytes    int
	Position int64
	Envelope string
	Fault    string
}

// Fetched holds consecutive messages from one partition.
type Fetched struct {
	Text     []byte
	Messages []Message
}

// Part is a sequence of records: a split of a file, an output of an earlier stage, or the output of the previous
// step. The output of the previous step can be read only once. The other kinds can be read repeatedly.
type Part struct {
	// Name is the file's path, for messages; empty if there is no file.
	Name string
	// Given is the path as the user wrote it, for the column `filename`.
	Given string
	// Folders is the part of Given whose folder names become columns. It is empty if no folder name does.
	Folders string
	// Offset is the position of the part's first record in the file, in its fragment's unit.
	Offset int64
	// Bytes is the part's approximate size, for progress.
	Bytes int64
	// Rows is the approximate number of records in outputs of an earlier stage; otherwise 0.
	Rows int64
	// Whole means that the part is its whole file.
	Whole bool

	// File opens the part's whole file in the data roots; nil if there is no file.
	File func() (*os.File, error)
	// Path returns a local path for the file, fetching the file if necessary. It is nil if Name is already a local
	// path.
	Path func() (string, error)
	// Download copies an object to a new local file; nil unless the part is in a bucket, on a web server or in an archive.
	Download func(ctx context.Context, path string) error
	// Borrow returns the path of a copy of the file, for a program to read. It is nil except on a host of `run
	// --ssh`. The caller must call release, even after an error.
	Borrow func(ctx context.Context) (path string, release func(), err error)
	// Check returns INPUT_GONE if the file has changed since planning. Call it after reading by path.
	Check func() error

	// Open streams the part's text, and is nil if the part isn't text. The text is decompressed, and has no CSV
	// header or byte order mark. It consists of whole records, and only the last record may lack its newline. A
	// Read into a large buffer makes a single read from the file.
	Open func(ctx context.Context) (io.ReadCloser, error)
	// All is like Open, but includes the byte order mark, preamble and header; nil unless Whole.
	All func(ctx context.Context) (io.ReadCloser, error)
	// Plain means that the file is local, and has the same bytes that All returns.
	Plain bool
	// Compressed means that Open decompresses the file.
	Compressed bool
	// Fields are the names in the header of this part's CSV file. It is nil if they match the input's Columns.
	Fields []string
	// Messages delimit the records of the text, if it comes from a topic.
	Messages []Message
	// Fetch streams the same text as Open, together with its message boundaries. It is nil unless the part is read
	// directly from a topic. The envelope argument names the columns that Message.Envelope must have.
	Fetch func(ctx context.Context, envelope []string) iter.Seq2[Fetched, error]
	// Records streams the part as Arrow records. It is set for ARROW and PARQUET, and nil for text.
	Records func(ctx context.Context) Records
	// Unread is like Records, but yields an *Unread; nil unless the part is a file that is one record.
	Unread func(ctx context.Context) Records
	// FromRow and ToRow are the rows [FromRow, ToRow) of a Parquet file, or of a file that is one record.
	FromRow, ToRow int64
	// Slice returns a part for a different range of rows in the same Parquet file.
	Slice func(fromRow, toRow int64) Part
	// Floats returns the lower-case names of a Parquet file's FLOAT and DOUBLE columns; none if it can't be read.
	Floats func() []string
	// Object opens a Parquet file in a bucket, on a web server or in an archive; nil for other parts. Package excerpt turns
	// such a part into parts that have Path and Floats.
	Object func() (Object, error)
	// Resolve prepares a file of a Delta or Iceberg table for reading by path; nil for other parts. In its
	// result, Lake is set, and FromRow and ToRow count the deleted rows too.
	Resolve func(ctx context.Context) (Part, error)
	Lake    *LakeFile
}

// Object is one version of a file in a bucket or on a web server.
type Object struct {
	URL, Version string
	Size         int64 // in bytes
	// Copy writes exactly length bytes of this version, or fails. It is safe for concurrent use.
	Copy func(ctx context.Context, offset, length int64, to io.Writer) error
}

// Read is a batch's share of the outputs of earlier stages.
type Read struct {
	// Table is the name under which queries see the records; empty for the input of the first step.
	Table string
	// Bytes and Records are the totals over all outputs that the lease lists, before any partition is selected.
	Bytes, Records int64
	// Broadcast identifies the records if every batch of the stage reads the same ones; otherwise it is empty.
	Broadcast string
	// Parts have the batch's records.
	Parts []Part
}

// Table is a small side table that a program or a function reads in addition to its input.
type Table struct {
	// Name is the table's name in the job.
	Name string
	// Path is a program's copy of the table's file, or a folder with copies of its files.
	Path string
	// Input holds the table's lines or records, for a function. It can be read any number of times.
	Input Input
}

// Attempt returns the attempt for reading the table's Input. It counts nothing, and skips no record.
func (t Table) Attempt() *Attempt {
	return &Attempt{Read: func(int64, int64) {}, Skip: func(bad *BadRecord) error {
		return Fatal("the table %s has a bad record: %s", t.Name, bad.Reason).OfTable()
	}}
}

// None returns an empty batch with the given schema.
func None(schema *arrow.Schema) arrow.RecordBatch {
	builder := array.NewRecordBuilder(memory.DefaultAllocator, schema)
	defer builder.Release()
	return builder.NewRecordBatch()
}

// Output receives a step's results. A step uses only one of the methods. A step that writes records writes at
// least one batch, possibly empty, so that later steps learn the columns.
type Output interface {
	// Write receives a program's bytes.
	io.Writer
	// WriteRecords receives records. Readers may retain them, so the step must not reuse their memory.
	WriteRecords(batch arrow.RecordBatch) error
}

// ErrEnough is returned by an Output whose reader needs no more, as after a LIMIT. It is not a failure.
var ErrEnough = errors.New("the next step needs no more input")

// Attempt describes the running attempt to a step. Its functions are safe for concurrent use.
type Attempt struct {
	// JobID is the job's identifier, as users see it.
	JobID string
	// Stage is the stage's name.
	Stage string
	// Batch is the batch's number in its job. Number counts the batch's attempts from 1.
	Batch  uint64
	Number uint32
	// The batch covers the positions [Position, EndPosition).
	Position, EndPosition int64
	// Threads that the step may use, at least 1.
	Threads int
	// LeasedGPUs are the GPUs of all steps of the stage.
	LeasedGPUs needs.Devices
	// GPUs names the GPUs of this step's process.
	GPUs []string
	// MemoryBytes that the step may use.
	MemoryBytes int64
	// TimeZone of the job; UTC when empty.
	TimeZone string
	// TempDir returns the attempt's temporary folder, and creates it on the first call.
	TempDir func() (string, error)

	// Programs returns the working directory, which holds the files uploaded for the programs. If Programs is nil
	// or returns "", programs run in the worker's directory.
	Programs func() (folder string, err error)

	// Tables are the small side tables of a program or a function.
	Tables []Table
	// TableFolder has the files of a program's Tables.
	TableFolder string

	// Read counts input: records and bytes read since the last call.
	Read func(records, bytes int64)
	// Status sets a short description of the step's current activity.
	Status func(text string)
	// Show sets the progress display's entry for the program with the given process ID. Passing nil removes the
	// entry. Show may be nil.
	Show func(pid int, news *pb.RunningProgram)
	// Shutdown must be checked before a failure is blamed on a program or a Python function.
	Shutdown Shutdown
	// Track registers a function that returns the fraction of the step's work that is done, or 0 if that is
	// unknown. After Track(nil), the function is no longer called. Track may be nil.
	Track func(share func() float64)
	// Stream reports the state of a stream. It retains its argument. It may be nil.
	Stream func(*pb.StreamStatus)
	// LogNote adds a stream's note to the job's log. Unlike the text passed to Log, the note doesn't count as a
	// program's output. It may be nil.
	LogNote func(*pb.Note)
	// Log appends whole lines to the job's log; may be nil.
	Log func(text []byte)
	// Count adds to a custom counter.
	Count func(name string, delta int64)
	// Note reports a note for the job's user; may be nil. Equal notes count as one.
	Note func(*pb.Note)
	// Delivered counts the records, bytes and files that a stream has sent to its sink since the last call.
	Delivered func(*pb.Counters)
	// Last reports that no further batch or round follows, because the input of a serial stage has ended or an
	// iteration has finished.
	Last func()
	// FinishOutput stores the output of a serial stage while the step keeps running. The step must not write
	// afterwards. It may be nil.
	FinishOutput func() error
	// Executes means that the lease runs slices for a stream's keeper.
	Executes bool
	// StartOnly tells a Python function or a warm program to start its process, and to make no call.
	StartOnly bool
	// Reads are the outputs of earlier stages, in the order of StagePlan.reads.
	Reads []Read
	// OnlyBatch means that this is the stage's only batch, so nothing is worth caching for later batches.
	OnlyBatch bool
	// Replan replaces the stages after this one. Only a stage that replans may call it.
	Replan func(stages []*workpb.StagePlan)
	// Divisible means that the stage treats records independently, so the batch can be split.
	Divisible bool
	// MaySkip means that the job may skip bad records.
	MaySkip bool
	// MaySkipRuns replaces MaySkip for the items of failed runs.
	MaySkipRuns bool
	// Skip reports a bad record. It returns nil if the job may skip the record. Otherwise it returns a FATAL
	// *Failure that lists the bad records, and Run must return that.
	Skip func(bad *BadRecord) error
	// Unread overrides SkipUnread in a batch that may end before the bad record. It may be nil.
	Unread func(bad *BadRecord) error

	// Single is set if the batch is one item.
	Single *Single
	// Output is the output file of the single item, or of the latest item in a dry run. It is nil unless the job
	// names its output files.
	Output NamedOutput

	// Calls has the rules for a step that calls the user's code.
	Calls *Calls
	// Permit waits until the step's rate allows one more call. It is nil if the step has no rate.
	Permit func(ctx context.Context) error
	// PermitStep implements Permit for every step. Its step argument is Step.job_stage. If it is nil, rates are
	// ignored.
	PermitStep func(ctx context.Context, step uint32) error
}

// SkipUnread is like Skip, for an input record that the step doesn't count with Read. It counts the record as
// read, because the allowed percentage of bad records refers to all records.
func (a *Attempt) SkipUnread(bad *BadRecord) error {
	if a.Unread != nil {
		return a.Unread(bad)
	}
	a.Read(1, 0)
	return a.Skip(bad)
}

// BadRecord is a record that can't be read or processed.
type BadRecord struct {
	// File contains the record; empty if there is no file.
	File string
	// Offset is the record's position in the file, in bytes or rows; -1 if it is unknown.
	Offset int64
	// Record is the whole record as in the file, or a row as JSON.
	Record []byte
	// Reason explains why the record is bad.
	Reason string
	// Cause is the text reader's error, such as reader.Misfits; nil if a step found the record bad.
	Cause error
	// FailedRun means that the record is the item of a failed run.
	FailedRun bool
	// Call and Trace are set if a Python function has failed on the record. A program's Trace is its standard error.
	Call  *pb.PythonCall
	Trace string
	// Output is the end of the standard output of a program that has failed on the record.
	Output string
}

// Failure is an error with a class. The class decides whether and where the batch is retried.
type Failure struct {
	// Class is how the attempt ended.
	Class pb.OutcomeClass
	// Detail is the report for the user.
	Detail *pb.Failure
	// InTable means that the fault is in a table, and not in the batch's input.
	InTable bool
}

// OfTable sets InTable, and returns the failure.
func (f *Failure) OfTable() *Failure {
	f.InTable = true
	return f
}

// WithKind sets the failure's note kind, with the reason as the note's only value, and returns the failure.
func (f *Failure) WithKind(kind *note.Kind) *Failure {
	f.Detail.Notes = []*pb.Note{kind.New("reason", f.Error())}
	return f
}

// TimedOut marks the failure of a run as a timeout, and returns the failure.
func (f *Failure) TimedOut(limit time.Duration) *Failure {
	f.Detail.Notes = []*pb.Note{note.CallTimedOut.New("timeout", limit.String())}
	return f
}

// FailWith returns a failure with the given class and cause.
func FailWith(class pb.OutcomeClass, cause *pb.Note) *Failure {
	return &Failure{Class: class, Detail: &pb.Failure{Message: cause.GetText(), ExitStatus: -1, Notes: []*pb.Note{cause}}}
}

// Error is the failure's message.
func (f *Failure) Error() string { return f.Detail.GetMessage() }

// Fail returns a failure with the given class and a formatted message.
func Fail(class pb.OutcomeClass, format string, args ...any) *Failure {
	return &Failure{Class: class, Detail: &pb.Failure{Message: fmt.Sprintf(format, args...), ExitStatus: -1}}
}

// Fatal returns a failure that a retry would repeat.
func Fatal(format string, args ...any) *Failure {
	return Fail(pb.OutcomeClass_OUTCOME_CLASS_FATAL, format, args...)
}

// Unable returns the failure of a worker that can't run the stage, for example because it lacks a program or
// the output folder. Another worker may succeed.
func Unable(format string, args ...any) *Failure {
	return Fail(pb.OutcomeClass_OUTCOME_CLASS_UNABLE, format, args...)
}

// InputGone returns the failure for a missing or changed input. Another worker may have the input.
func InputGone(format string, args ...any) *Failure {
	return Fail(pb.OutcomeClass_OUTCOME_CLASS_INPUT_GONE, format, args...)
}
