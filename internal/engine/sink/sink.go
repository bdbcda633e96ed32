package sink

import (
	"context"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// StagedTarget is the destination of one job's result. It keeps no state in memory, so each method may run in a
// different process. Begin, PlanCommit and ApplyCommit require that the job's plan has the marker that CreateStaging
// returned. The package comment explains the protocol.
type StagedTarget interface {
	Sink
	// CreateStaging creates the staging area and returns its marker. The marker proves that a worker sees the same
	// destination as the planner. If a job is planned several times, every planner gets the first marker.
	CreateStaging(ctx context.Context) (marker string, err error)
	// Begin starts an attempt's output. The attempt's name must be unique. The AttemptWriter uses ctx.
	Begin(ctx context.Context, worker, attempt string, splits []*workpb.Split) (AttemptWriter, error)
	// PlanCommit plans the commit of the winning attempts' files, which are in source order. It changes nothing, except
	// that it may finish another job's commit.
	PlanCommit(ctx context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error)
	// ApplyCommit verifies a commit list, applies it, and removes the staging area. It can be called again after an
	// interruption at any point, or after it has succeeded. It may run on several workers at once.
	ApplyCommit(ctx context.Context, list *workpb.CommitList) error
	// Discard removes the staging area of a job that has ended. If the job's commit stopped halfway, Discard also
	// removes the files that the commit had placed.
	Discard(ctx context.Context) error
}

// AttemptWriter is the output of one attempt.
type AttemptWriter interface {
	processor.Output
	// Finish completes the staged files and returns an output that describes them; see EncodeOutputFiles. It returns
	// nil if there are no files.
	Finish() (*workpb.Output, error)
	// Abandon discards the staged files.
	Abandon()
}

// FileProducer is a sink that creates files at every commit. To avoid creating many small files, a stream with such a
// sink collects its results and commits them only at checkpoints.
type FileProducer interface {
	Sink
	// TakeFileCounters returns the number and size of the files that epochs have added since the last call.
	TakeFileCounters() *pb.Counters
}

// OutputFolder is a folder, on a file system or in a bucket.
type OutputFolder interface {
	StagedTarget
	FileProducer
	// InspectExistingFiles inspects the output folder, and fails if another system manages it. If the job adds numbered
	// files to a folder that already has files, it returns a description of the existing files. Otherwise it returns
	// nil. The argument wanted is the output format that the job specifies, if any.
	InspectExistingFiles(ctx context.Context, wanted pb.Format) (*source.ExistingOutput, error)
	// FindSkippedOutputs reports for each output whether the job skips it. It fails if an output exists and the job may
	// neither skip nor replace it. The outputs must have passed CheckOutputNames.
	FindSkippedOutputs(ctx context.Context, outputs []ItemOutput) ([]bool, error)
	// ModTimes returns when each of the named outputs was last written. A missing output has no entry. The result may
	// have entries for other files too. The names must have passed CheckOutputNames.
	ModTimes(ctx context.Context, names []string) (map[string]time.Time, error)
	// FindMissingParts returns, for each run that lacks one of its numbered files, the common prefix of those files'
	// names.
	FindMissingParts(ctx context.Context, runs []*workpb.BookmarkRun) ([]string, error)
	// FinishCommits finishes any unfinished commits that have already begun to change the folder, and returns them. It
	// returns none if this job will replace their results. A caller that goes on must pass them to EndHandover.
	FinishCommits(ctx context.Context) ([]FinishedCommit, error)
	// EndHandover removes the append receipts that FinishCommits has left, after which no job can adopt those commits.
	EndHandover(ctx context.Context, commits []FinishedCommit)
	// AdoptCommit makes a finished commit of an interrupted job with the given digest count as this job's own. It first
	// waits some seconds for a sign of life from that job. It returns the commit's name, or "" if there is none to
	// adopt. See folder_repeat.go.
	AdoptCommit(ctx context.Context, digest string) (string, error)
	// SetAppendDigest makes CreateStaging record a digest of the job's steps and input, of at most 32 characters.
	SetAppendDigest(digest string)
	// CheckInputsPreserved fails if the commit could remove an input file.
	CheckInputsPreserved(inputs []*workpb.Fragment) error
}

// LakehouseTable is a table whose rows are Parquet files in a folder, such as a Delta table.
type LakehouseTable interface {
	StagedTarget
	MarkerReader
	// Describe returns the table as it is now, and its partition columns. A table that doesn't exist yet has no ID.
	Describe(ctx context.Context) (_ *workpb.OutputTable, partitionBy []string, _ error)
	// OverwritesSchema reports whether the job's result replaces the table's columns.
	OverwritesSchema() bool
	// PlanColumns returns the columns for the job's plan. It fails if the table can't take a result with the given
	// ones, whatever its values are. The function mayBeNull reports whether a result's column of some type might hold
	// only NULLs, and onNote receives the notes about columns that are replaced.
	PlanColumns(result []*workpb.Column, mayBeNull func(typ string) bool, onNote func(*pb.Note)) ([]*workpb.LakeField, error)
}

// FormatPartitioning describes the partitions of a table or a folder for a message, as in "partitioned by shop,
// day(time)".
func FormatPartitioning(columns []string, computed []*workpb.ComputedPartition) string {
	parts := slices.Clone(columns)
	for _, c := range computed {
		parts = append(parts, c.GetTransform()+"("+c.GetColumn()+")")
	}
	if len(parts) == 0 {
		return "not partitioned"
	}
	return "partitioned by " + strings.Join(parts, ", ")
}

// GuessedTypesNote returns the note for a table that gets columns whose types were guessed.
func GuessedTypesNote(table string, columns []*workpb.Column) *pb.Note {
	var list []string
	for _, c := range columns {
		list = append(list, jobspec.QuoteIdentifierIfNeeded(c.GetName())+" "+c.GetType())
	}
	return note.GuessedTableTypes.New("name", table, "columns", note.JoinTruncated(list))
}

// NewOutputFolder returns a job's output folder, without any I/O. File access is confined to the worker's data roots r.
func NewOutputFolder(r *dataroots.Roots, job *workpb.JobContext) OutputFolder {
	if jobWriteMode(job) == modeSkipExisting {
		return skipExistingFolder{newDiskOrBucketFolder(r, job)}
	}
	return newDiskOrBucketFolder(r, job)
}

func newDiskOrBucketFolder(r *dataroots.Roots, job *workpb.JobContext) OutputFolder {
	if location.IsURL(job.GetSpec().GetSink().GetFiles().GetFolder()) {
		return newBucketFolder(r, newFolderLayout(r, job))
	}
	return newDiskFolder(r, newFolderLayout(r, job))
}

func newDiskFolder(r *dataroots.Roots, l folderLayout) *DiskFolder {
	f := &DiskFolder{folderLayout: l, fsys: r, sshOrigin: r.Origin()}
	f.epochCommitter = &epochCommitter{output: &f.folderLayout, progress: diskProgressFolder{f}}
	return f
}
