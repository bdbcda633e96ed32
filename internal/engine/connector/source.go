package connector

import (
	"context"
	"iter"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file defines what a source implements. Only Source is required. The planner discovers further capabilities by
// type assertion: ListingRefiner, GrowthDetector, DeletedFileLister, PushdownSource, Explainer, StreamSource and
// LakehouseSource.
//
// An incremental job passes two messages between calls of List, and only the connector interprets them.
// Listing.NextPosition is saved in the bookmark for the next run. Listing.Selection is saved for the same run, so that
// the run reads the same input if it is planned again.

// Source is the input of a job, or one of its tables, while the job is planned. It holds no connection between calls.
type Source interface {
	// Traits returns the source's properties, without any I/O.
	Traits() Traits
	// List returns what the job reads. An error other than a *processor.Failure or a *source.InputError is retried.
	List(context.Context, ListRequest) (*Listing, error)
}

// Traits are the properties that determine how the planner must treat a source.
type Traits struct {
	// DisplayName is the source's name in messages, such as "the topic orders".
	DisplayName string
	// Layout is the kind of the source's fragments.
	Layout FragmentLayout
	// IsNonRepeatable means that a second read could see other rows, as with a database's snapshot. The listing has one
	// fragment, and one batch reads it.
	IsNonRepeatable bool
	// IsStatic means that the source isn't meant to grow. Among the tables of an incremental job's query, it is then
	// read whole.
	IsStatic bool
	// HasMessageSchemas means that messages are converted to JSON, whose columns come from their schemas.
	HasMessageSchemas bool
}

// FragmentLayout is the kind of a source's fragments, which determines how they can be read.
type FragmentLayout int

// The layouts.
const (
	// LayoutRecords have their own columns and types. Only Connector.ReadRecords can read them.
	LayoutRecords FragmentLayout = iota
	// LayoutMessages are text in partitions. Only Connector.FetchMessages can read them.
	LayoutMessages
	// LayoutFiles are plain files, which a program can read too, or records that the job's spec holds.
	LayoutFiles
	// LayoutTableFiles are Parquet files that also hold deleted rows, so only package source can read them.
	LayoutTableFiles
)

// ListRequest is the argument of Source.List.
type ListRequest struct {
	// Source has the source's names and options. The options may differ from those passed to Connector.OpenSource.
	Source *pb.Source
	// TableName is the table's name in the job. It is empty for the job's input.
	TableName string
	// Job has the stages that read the job's input. It is empty for a table, except in ListAndDetectGrowth.
	Job *pb.JobSpec
	// NeedsSizes asks for the size of every fragment. Otherwise a source may leave the sizes of files to package infer.
	NeedsSizes bool
	// IsStream means that the job is a stream.
	IsStream bool
	// TimeZone is the job's time zone.
	TimeZone string
	// FileOptions specifies how files are accessed. Its OnNote is never nil.
	FileOptions source.Options
	// PreviousPlan is an earlier plan of the same job, or nil. The listing must have that plan's Partitions.
	PreviousPlan *workpb.Plan
	// PinnedSnapshots are the versions of tables that the job reads already. The first entry for a table counts.
	PinnedSnapshots []*workpb.LakeSnapshot
	// Increment is nil if the job reads all of the source.
	Increment *IncrementalRequest
}

// AddNote reports a note to the job's user.
func (r ListRequest) AddNote(n *pb.Note) { r.FileOptions.OnNote(n) }

// StateReader reads a message that a connector has returned in a Listing. It leaves its argument unchanged if there is
// none.
type StateReader func(into proto.Message) error

// IncrementalRequest asks for only the input that the earlier runs of a job have not read.
type IncrementalRequest struct {
	// ReadLastPosition reads the Listing.NextPosition of the last run that has committed one.
	ReadLastPosition StateReader
	// AmendLastPosition replaces that position at once, so that a source can remember why it is about to refuse the job.
	// There must be such a position. In a dry run, nothing changes.
	AmendLastPosition func(proto.Message) error
	// ReadPlannedSelection is nil in a job's first plan. Otherwise it reads that plan's Listing.Selection, and List
	// must return the same input again, even if the source has grown.
	ReadPlannedSelection StateReader
	// IfChanged lists the user's choices for input that has changed. See Allows.
	IfChanged []pb.IfChanged
	// Output is the job's output, which must not become its input. OutputTableID is its ID, if it is a Delta or Iceberg
	// table that exists.
	Output        *pb.Sink
	OutputTableID string
	// FileSettings contains the settings for a source of files.
	FileSettings IncrementalFileSettings
}

// Allows reports whether the user has made a choice for input that has changed.
func (r *IncrementalRequest) Allows(choice pb.IfChanged) bool {
	return slices.Contains(r.IfChanged, choice)
}

// IncrementalFileSettings describes how an incremental job uses files, which may be rewritten, renamed or still being
// written.
type IncrementalFileSettings struct {
	// TracksRecordsByValue means that the job recognizes records by their values. It wants all complete records, old
	// and new.
	TracksRecordsByValue bool
	// IsFirstRun means that the bookmark has no commit yet.
	IsFirstRun bool
	// RetriesDeadLetters means that the job retries the records that it has dead-lettered.
	RetriesDeadLetters bool
	// OutputNamePattern is the pattern of the outputs' names, if each file has its own output. Otherwise it is empty.
	OutputNamePattern string
	// OutputModTimes is sink.OutputFolder.ModTimes. It is nil unless the job makes the named outputs that are missing.
	OutputModTimes func(ctx context.Context, names []string) (map[string]time.Time, error)
	// FailedRangeBounds has the start and the end of each range of the last job's Listing.Fragments whose runs have
	// failed.
	FailedRangeBounds []int64
	// ReadsWholeFiles means that a program reads one whole file in each batch.
	ReadsWholeFiles bool
	// Upserts means that the results of a file that is read again replace its old results.
	Upserts bool
	// HasRunningTotals means that the job adds each record to totals, from which it can't be subtracted again.
	HasRunningTotals bool
	// RunNumber is the number by which later jobs identify this job's results.
	RunNumber uint64
	// JobDefinitionHashes are hashes of the job's stages, parameters and lookup tables, one for each equivalent
	// spelling. Two runs that share a hash compute the same rows from the same file.
	JobDefinitionHashes []string
	// WhyRunsNotReplaceable says why the job can't replace the results of some earlier runs. The text continues the
	// word "because", and is empty if the job can.
	WhyRunsNotReplaceable func(runs map[uint64]bool) (string, error)
	// StoreFolders are the folders of the job's store, which must not become its input.
	StoreFolders []string
	// CheckSettingUnchanged fails if a choice that all runs must share has changed. The first argument names it in
	// messages.
	CheckSettingUnchanged func(what string, value proto.Message) error
}

// Listing is the input that a job reads, and its source's metadata about it. Package infer detects whatever is missing.
// Nothing changes a listing after a source has returned it.
type Listing struct {
	// Fragments are the parts of the input, in order.
	Fragments []*workpb.Fragment
	// Format is unspecified if it must be detected from the files' names and content. It is ARROW for the layout
	// LayoutRecords.
	Format pb.Format
	// Columns are nil if they must be detected. Their types have DuckDB's names.
	Columns []*workpb.Column
	// TextFallbacksByColumn has an entry for each column that is read as text instead of its own type. The entry
	// continues the words "The column …".
	TextFallbacksByColumn map[string]string

	// NextPosition says how far the source will have been read after the job. It is nil if the bookmark stays as it is.
	// It must also identify the input, because a later run may name another one with the same bookmark.
	NextPosition proto.Message
	// Selection identifies this input, so that it can be listed again. See IncrementalRequest.ReadPlannedSelection.
	Selection proto.Message
	// NothingNewDetail is set if an incremental job has no input. It completes the message that nothing is new, as in
	// "in 12 files".
	NothingNewDetail string
	// PreviouslyFailedCount is the number of Fragments, at the end of the list, that lie in
	// IncrementalFileSettings.FailedRangeBounds.
	PreviouslyFailedCount int
	// ReplacedRuns are the earlier runs whose whole input is among the Fragments. See
	// IncrementalFileSettings.WhyRunsNotReplaceable.
	ReplacedRuns map[uint64]bool
	// RowVersionColumn names a column if a row may come again in a later run when that column changes.
	RowVersionColumn string

	// PartitionPaths are the files whose folders' names become columns. If it is nil, these are the Fragments.
	PartitionPaths []*workpb.Fragment
	// IsRecordPerFile means that each file is one record, whatever its format.
	IsRecordPerFile bool
	// CSVDialect is the dialect, if Format is CSV. For files, it is the dialect that their first records have shown, if
	// the Fragments begin after those.
	CSVDialect *pb.Csv
	// PreviousFormat replaces the guess of a format for files that have lost their extensions. It may be unspecified.
	PreviousFormat pb.Format
	// DirPlaceholderRoot is the folder to which earlier runs have made {dir} relative.
	DirPlaceholderRoot string
	// ReplaceableOutputs are the names of the existing outputs that the job may replace.
	ReplaceableOutputs []string

	// LakeSchema and Snapshot are set for the layout LayoutTableFiles.
	LakeSchema *workpb.LakeSchema
	Snapshot   *workpb.LakeSnapshot

	// MessageSample is set for the layout LayoutMessages.
	MessageSample *MessageSample
}

// NewRecordsFragment returns a fragment of the layout LayoutRecords, which the coordinator may cut after any record. A
// split of it has the records [From, To). The name is for messages, bytes estimates the size of all values, and private
// is what Connector.ReadRecords needs to find the records. There must be at least one record.
func NewRecordsFragment(name string, records, bytes int64, private []byte) *workpb.Fragment {
	return &workpb.Fragment{
		Name:        name,
		Unit:        workpb.Unit_UNIT_RECORDS,
		Extent:      records,
		Records:     records,
		SizeBytes:   bytes,
		Compression: pb.Compression_COMPRESSION_NONE,
		Private:     append([]byte{}, private...), // never nil, which would mean unset
	}
}

// MessageSample holds some of a source's messages.
type MessageSample struct {
	// Text has one message on each line.
	Text []byte
	// IsPartial means that the job also reads other messages.
	IsPartial bool
}

// ListingRefiner is a Source whose listing depends on the options and on the stages that read it. List returns the
// source as it is stored, which is what a program sees of a table. RefineListing returns what must be read to obtain
// the source's records.
type ListingRefiner interface {
	RefineListing(context.Context, ListRequest, *Listing) (*Listing, error)
}

// GrowthDetector is a Source that must list its input to tell whether it is Traits.IsStatic.
type GrowthDetector interface {
	// ListAndDetectGrowth returns all fragments, old and new. The request has an Increment.
	ListAndDetectGrowth(context.Context, ListRequest) (_ []*workpb.Fragment, grows bool, _ error)
}

// DeletedFileLister is a Source whose earlier input may disappear, so that a job that starts over would lose rows.
type DeletedFileLister interface {
	// ListDeletedFiles returns the names of the files that earlier runs have read, and that the source no longer has.
	// The request has an Increment.
	ListDeletedFiles(context.Context, ListRequest) ([]string, error)
}

// PushdownSource is a Source that can leave out what a query doesn't need.
type PushdownSource interface {
	// Filter returns the fragments to read in place of the given ones, which it must not change. The query tests all
	// rows again, so Filter may ignore any condition.
	Filter([]*workpb.Fragment, Pushdown) []*workpb.Fragment
}

// Pushdown says what a query needs from a source.
type Pushdown struct {
	// Selection has the query's columns, and its conditions that compare a column with a constant. If its Rows is nil,
	// the query may need everything. A column that is left out is read as NULL.
	Selection *workpb.Selection
	// NonMatchingRows evaluates all of the query's conditions that use only the named columns. Each row has these
	// columns' values as text, or nil for NULL. It returns the indexes of the rows that can't match.
	NonMatchingRows func(columns []string, rows [][]*string) []int
}

// Explainer is a Source that can describe how it reads its fragments, in one sentence for the job's plan.
type Explainer interface {
	Explain([]*workpb.Fragment) string
}

// StreamSource is a Source that a stream can read.
type StreamSource interface {
	// Follow returns the unbounded input, without any I/O.
	Follow(FollowOptions) (sources.Source, error)
	// ListForStream is like List, for a stream that begins with the given text. The listing has no fragments, and has
	// Columns only with Traits.HasMessageSchemas.
	ListForStream(_ context.Context, _ ListRequest, _ FollowOptions, sample []byte) (*Listing, error)
}

// FollowOptions specifies how a stream reads its input.
type FollowOptions struct {
	// StopsAtCurrentEnd makes the input end after the records that exist at the start.
	StopsAtCurrentEnd bool
	// AllowsChangedInputs lets the stream continue although its saved positions belong to other inputs.
	AllowsChangedInputs bool
	// AddsReplacedParts lets the stream read part files that have replaced those of another job's output.
	AddsReplacedParts bool
}

// OpenSource returns the source that a job or one of its tables names, and its connector.
func (e Env) OpenSource(ctx context.Context, src *pb.Source) (Source, *Connector, error) {
	if err := e.checkSourceDriver(ctx, src); err != nil {
		return nil, nil, err
	}
	for _, c := range connectorsForKind(connectorspec.KindForSource(src)) {
		if c.OpenSource == nil {
			continue
		}
		if opened, err := c.OpenSource(ctx, e.ForSource(), src); opened != nil || err != nil {
			return opened, c, err
		}
	}
	return nil, nil, processor.Ineligible("this worker has no connector that reads the input")
}

// ListFragments returns all fragments of a source, with their sizes. Clients use it.
func (e Env) ListFragments(ctx context.Context, src *pb.Source, timeZone string) ([]*workpb.Fragment, error) {
	opened, _, err := e.OpenSource(ctx, src)
	if err != nil {
		return nil, err
	}

	files := source.Options{Roots: e.Roots, OnNote: func(*pb.Note) {}}
	l, err := opened.List(ctx, ListRequest{Source: src, Job: &pb.JobSpec{}, NeedsSizes: true, TimeZone: timeZone, FileOptions: files})
	if err != nil {
		return nil, err
	}
	return l.Fragments, nil
}

// WithSplitReaders returns options with which package source can read all splits of a source, and not only those of
// files.
func (e Env) WithSplitReaders(src *pb.Source, o source.Options) source.Options {
	for _, c := range connectorsForKind(connectorspec.KindForSource(src)) {
		if c.ReadRecords != nil {
			o.ReadRecords = func(ctx context.Context, r source.ReadRequest) processor.Records {
				return c.ReadRecords(ctx, e.ForSource(), r)
			}
		}
		if c.FetchMessages != nil {
			o.FetchMessages = func(ctx context.Context, r source.ReadRequest) iter.Seq2[processor.FetchedMessages, error] {
				return c.FetchMessages(ctx, e.ForSource(), r)
			}
		}
	}
	return o
}

// LakehouseSource is a Source with the layout LayoutTableFiles.
type LakehouseSource interface {
	// Format returns the table's format.
	Format() pb.Format
	// Version returns the version that the source selects, without listing its files.
	Version(ctx context.Context, timeZone string) (*workpb.LakeSnapshot, error)
	// Folders returns the table's folder, and the extra folders in the source's name. All files must lie in one of
	// them.
	Folders(context.Context) ([]string, error)
}

// AddTableToScope extends the scope of a source to all files of its table, if it has the layout LayoutTableFiles.
func (e Env) AddTableToScope(ctx context.Context, scope *source.PathScope) error {
	return scope.AddLakeTableFolders(func(src *pb.Source) ([]string, error) {
		opened, _, err := e.OpenSource(ctx, src)
		if table, is := opened.(LakehouseSource); is && err == nil {
			return table.Folders(ctx)
		}
		return nil, err
	})
}
