package connector

import (
	"context"
	"iter"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Source is the input of a job, or one of its tables, while the job is planned. It holds no connection between calls.
type Source interface {
	// Traits does no I/O.
	Traits() Traits
	// List returns what the job reads. An error other than a *processor.Failure or a *source.Problem is retried.
	List(context.Context, Request) (*Listing, error)
}

// Traits say how the planner must treat a source.
type Traits struct {
	// Name is the source's name in messages, such as "the topic orders".
	Name string
	// Layout says what the source's fragments are.
	Layout Layout
	// ReadOnce means that a second read could see other rows, as with a database's snapshot. The listing has one
	// fragment, and one batch reads it.
	ReadOnce bool
	// Fixed means that the source isn't meant to grow. Among the tables of an incremental job's query, it is then read
	// whole.
	Fixed bool
	// HasSchemas means that messages are converted to JSON, whose columns come from their schemas.
	HasSchemas bool
}

// Layout says what a source's fragments are.
type Layout int

// The layouts.
const (
	// Records have their own columns and types. Only Connector.Read can read them.
	Records Layout = iota
	// Messages are text in partitions. Only Connector.Fetch can read them.
	Messages
	// Files are plain files, which a program can read too, or records that the job's spec holds.
	Files
	// TableFiles are Parquet files that also hold deleted rows, so only package source can read them.
	TableFiles
)

// Request asks a source for a listing.
type Request struct {
	// Source has the source's names and options. The options may differ from those that Open got.
	Source *pb.Source
	// Table is the table's name in the job. It is empty for the job's input.
	Table string
	// Job has the stages that read the job's input. It is empty for a table, except in Survey.
	Job *pb.JobSpec
	// Sizes asks for the size of every fragment. Otherwise a source may leave the sizes of files to package describe.
	Sizes bool
	// Stream means that the job is a stream.
	Stream bool
	// TimeZone is the job's time zone.
	TimeZone string
	// Files says how files are reached. Its Note is never nil.
	Files source.Options
	// Before is an earlier plan of the same job, or nil. The listing must have that plan's Partitions.
	Before *workpb.Plan
	// Pinned are the versions of tables that the job reads already. The first entry for a table counts.
	Pinned []*workpb.LakeSnapshot
	// Increment is nil if the job reads all of the source.
	Increment *Increment
}

// Note gives the job's user a note.
func (r Request) Note(n *pb.Note) { r.Files.Note(n) }

// State reads a message that a connector has given in a Listing. It leaves its argument unchanged if there is none.
type State func(into proto.Message) error

// Increment asks for only the input that the earlier runs of a job have not read.
type Increment struct {
	// Reached reads the Listing.Reached of the last run that has committed one.
	Reached State
	// Chosen is nil in a job's first plan. Otherwise it reads that plan's Listing.Chosen, and List must return the same
	// input again, even if the source has grown.
	Chosen State
	// IfChanged has the user's choices for input that has changed. See Allows.
	IfChanged []pb.IfChanged
	// Output is the job's output, which must not become its input. OutputTable is its ID, if it is a Delta or Iceberg
	// table that exists.
	Output      *pb.Sink
	OutputTable string
	// ForFiles has the settings for a source of files.
	ForFiles FileIncrement
}

// Allows reports whether the user has made a choice for input that has changed.
func (n *Increment) Allows(choice pb.IfChanged) bool { return slices.Contains(n.IfChanged, choice) }

// FileIncrement says how an incremental job uses files, which may be rewritten, renamed or still being written.
type FileIncrement struct {
	// ByValue means that the job recognizes records by their values. It wants all complete records, old and new.
	ByValue bool
	// IsFirstRun means that the bookmark has no commit, and Retries that the job retries records that it has dead-lettered.
	IsFirstRun, Retries bool
	// OutputName is the pattern of the outputs' names, if each file has its own output. Otherwise it is empty.
	OutputName string
	// OutputTimes is sink.FileTarget.Times. It is nil unless the job makes the named outputs that are missing.
	OutputTimes func(ctx context.Context, names []string) (map[string]time.Time, error)
	// Failed has the start and the end of each range of the last job's Listing.Fragments whose runs have failed.
	Failed []int64
	// WholeFiles means that a program reads one whole file in each batch.
	WholeFiles bool
	// Upserts means that the results of a file that is read again replace its old results.
	Upserts bool
	// HasTotals means that the job adds each record to totals, which can't give it back.
	HasTotals bool
	// Run is the number by which later jobs know this job's results.
	Run uint64
	// Definitions are hashes of the job's stages, parameters and lookup tables, one for each equivalent spelling.
	// Two runs that share a hash compute the same rows from the same file.
	Definitions []string
	// WhyNotReplace says why the job can't replace the results of some earlier runs. The text continues the word
	// "because", and is empty if the job can.
	WhyNotReplace func(runs map[uint64]bool) (string, error)
	// OwnFolders hold the job's store.
	OwnFolders []string
	// Define fails if a choice that all runs must share has changed. The first argument names it in messages.
	Define func(what string, value proto.Message) error
}

// Listing is the input that a job reads, and what its source knows about it. Package describe finds out the rest.
// Nothing changes a listing after a source has returned it.
type Listing struct {
	// Fragments are the pieces of the input, in order.
	Fragments []*workpb.Fragment
	// Format is unspecified if the files' names and content must show it. It is ARROW for the layout Records.
	Format pb.Format
	// Columns are nil if they must be detected. Their types have DuckDB's names.
	Columns []*workpb.Column
	// Changes has an entry for each column that is read as text instead of its own type. The entry continues the words
	// "The column …".
	Changes map[string]string

	// Reached says how far the source will have been read after the job. It is nil if the bookmark stays as it is.
	// It must also identify the input, because a later run may name another one with the same bookmark.
	Reached proto.Message
	// Chosen identifies this input, so that it can be listed again. See Increment.Chosen.
	Chosen proto.Message
	// NothingNew is set if an incremental job has no input. It continues those words, as in "in 12 files".
	NothingNew string
	// LeavesInput means that some input waits for a decision of the user. A note has said so.
	LeavesInput bool
	// FailedBefore is the number of the last Fragments that are in FileIncrement.Failed.
	FailedBefore int
	// ReplacedRuns are the earlier runs whose whole input is among the Fragments. See FileIncrement.WhyNotReplace.
	ReplacedRuns map[uint64]bool
	// RepeatsBy names a column if a row may come again in a later run when that column changes.
	RepeatsBy string

	// Paths are the files whose folders' names become columns. If it is nil, these are the Fragments.
	Paths []*workpb.Fragment
	// AsFiles means that each file is one record, whatever its format.
	AsFiles bool
	// Csv is the dialect, if Format is CSV. For files, it is the dialect that their first records have shown, if the
	// Fragments begin after those.
	Csv *pb.Csv
	// EarlierFormat replaces the guess of a format for files that have lost their extensions. It may be unspecified.
	EarlierFormat pb.Format
	// DirFolder is the folder to which earlier runs have made {dir} relative, and Replaceable are the outputs that the
	// job may replace.
	DirFolder   string
	Replaceable []string

	// LakeSchema and Snapshot are set for the layout TableFiles.
	LakeSchema *workpb.LakeSchema
	Snapshot   *workpb.LakeSnapshot

	// Messages is set for the layout Messages.
	Messages *Sample
}

// RecordsFragment returns a fragment of the layout Records, which the coordinator may cut after any record. A split of
// it has the records [From, To). The name is for messages, bytes estimates the size of all values, and private is what
// Connector.Read needs to find the records. There must be at least one record.
func RecordsFragment(name string, records, bytes int64, private []byte) *workpb.Fragment {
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

// Sample holds some of a source's messages.
type Sample struct {
	// Text has one message on each line.
	Text []byte
	// IsPartial means that the job also reads other messages.
	IsPartial bool
}

// Describer is a Source whose listing depends on the options and on the stages that read it. List returns the source as
// it is stored, as a program gets it beside its input. Describe returns what is read for its records.
type Describer interface {
	Describe(context.Context, Request, *Listing) (*Listing, error)
}

// Surveyor is a Source that must list its input to tell whether it is Traits.Fixed.
type Surveyor interface {
	// Survey returns all fragments, old and new. The request has an Increment.
	Survey(context.Context, Request) (_ []*workpb.Fragment, grows bool, _ error)
}

// GoneLister is a Source whose earlier input may disappear, so that a job that starts over would lose rows.
type GoneLister interface {
	// ListGone returns the names of the files that earlier runs have read, and that the source no longer has. The
	// request has an Increment.
	ListGone(context.Context, Request) ([]string, error)
}

// Filterer is a Source that can leave out what a query doesn't need.
type Filterer interface {
	// Filter returns the fragments to read in place of the given ones, which it must not change. The query tests all
	// rows again, so Filter may ignore any condition.
	Filter([]*workpb.Fragment, Filter) []*workpb.Fragment
}

// Filter says what a query needs from a source.
type Filter struct {
	// Selection has the query's columns, and its conditions that compare a column with a constant. If its Rows is nil,
	// the query may need everything. A column that is left out is read as NULL.
	Selection *workpb.Selection
	// Fails evaluates all of the query's conditions that use only the named columns. Each row has these columns' values
	// as text, or nil for NULL. It returns the indexes of the rows that can't match.
	Fails func(columns []string, rows [][]*string) []int
}

// Explainer is a Source that can say how it reads its fragments, in one sentence for the job's plan.
type Explainer interface {
	Explain([]*workpb.Fragment) string
}

// Follower is a Source that a stream can read.
type Follower interface {
	// Follow returns the endless input, without any I/O.
	Follow(Following) (sources.Source, error)
	// Start is like List, for a stream that begins with the given text. The listing has no fragments, and has Columns
	// only with Traits.HasSchemas.
	Start(_ context.Context, _ Request, _ Following, sample []byte) (*Listing, error)
}

// Following says how a stream reads its input.
type Following struct {
	// Ends makes the input end after the records that exist at the start.
	Ends bool
	// AcceptsInputs lets the stream continue although its saved positions belong to other inputs.
	AcceptsInputs bool
}

// Open returns the source that a job or one of its tables names, and its connector.
func (e Env) Open(ctx context.Context, src *pb.Source) (Source, *Connector, error) {
	for _, c := range candidates(endpoint.OfSource(src)) {
		if c.Open == nil {
			continue
		}
		if opened, err := c.Open(ctx, e.ForSource(), src); opened != nil || err != nil {
			return opened, c, err
		}
	}
	return nil, nil, processor.Ineligible("this worker has no connector that reads the input")
}

// List returns all fragments of a source, with their sizes. Clients use it.
func (e Env) List(ctx context.Context, src *pb.Source, timeZone string) ([]*workpb.Fragment, error) {
	opened, _, err := e.Open(ctx, src)
	if err != nil {
		return nil, err
	}
	files := source.Options{Roots: e.Roots, Note: func(*pb.Note) {}}
	l, err := opened.List(ctx, Request{Source: src, Job: &pb.JobSpec{}, Sizes: true, TimeZone: timeZone, Files: files})
	if err != nil {
		return nil, err
	}
	return l.Fragments, nil
}

// Reading returns options with which package source can read all splits of a source, and not only those of files.
func (e Env) Reading(src *pb.Source, o source.Options) source.Options {
	for _, c := range candidates(endpoint.OfSource(src)) {
		if c.Read != nil {
			o.Read = func(ctx context.Context, r source.Reading) processor.Records { return c.Read(ctx, e.ForSource(), r) }
		}
		if c.Fetch != nil {
			o.Fetch = func(ctx context.Context, r source.Reading) iter.Seq2[processor.Fetched, error] {
				return c.Fetch(ctx, e.ForSource(), r)
			}
		}
	}
	return o
}

// Table is a Source with the layout TableFiles.
type Table interface {
	// Format returns the table's format.
	Format() pb.Format
	// Version returns the version that the source selects, without listing its files.
	Version(ctx context.Context, timeZone string) (*workpb.LakeSnapshot, error)
	// Folders returns the table's folder, and the extra folders in the source's name. All files must lie in one of them.
	Folders(context.Context) ([]string, error)
}

// AddTable extends the scope of a source to all files of its table, if it has the layout TableFiles.
func (e Env) AddTable(ctx context.Context, scope *source.Scope) error {
	return scope.AddTable(func(src *pb.Source) ([]string, error) {
		opened, _, err := e.Open(ctx, src)
		if table, is := opened.(Table); is && err == nil {
			return table.Folders(ctx)
		}
		return nil, err
	})
}
