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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Target is the destination of one job's result. It keeps no state in memory, so each method may run in a
// different process. Begin, List and Place require that the job's plan has the marker that Mark returned.
type Target interface {
	Sink
	// Mark creates the staging area and returns its marker. The marker proves that a worker sees the same
	// destination as the planner. If a job is planned several times, every planner gets the first marker.
	Mark(ctx context.Context) (marker string, err error)
	// Begin starts an attempt's output. The attempt's name must be unique. The Writer uses ctx.
	Begin(ctx context.Context, worker, attempt string, splits []*workpb.Split) (Writer, error)
	// List plans the commit of the winning attempts' files, which are in source order. It changes nothing, except
	// that it may finish another job's commit.
	List(ctx context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error)
	// Place verifies a commit list, applies it, and removes the staging area. It can be called again after an
	// interruption at any point, or after it has succeeded. It may run on several workers at once.
	Place(ctx context.Context, list *workpb.CommitList) error
	// Discard removes the staging area of a job that has ended. If the job's commit stopped halfway, Discard also
	// removes the files that the commit had placed.
	Discard(ctx context.Context) error
}

// Writer is the output of one attempt.
type Writer interface {
	processor.Output
	// Finish completes the staged files and returns an output that describes them; see OutputOf. It returns nil if
	// there are no files.
	Finish() (*workpb.Output, error)
	// Abandon discards the staged files.
	Abandon()
}

// Gatherer is a sink that creates files at every commit. To avoid creating many small files, a stream with such a
// sink collects its results and commits them only at checkpoints.
type Gatherer interface {
	Sink
	// Written returns the number and size of the files that epochs have added since the last call.
	Written() *pb.Counters
}

// FileTarget is a folder, on a file system or in a bucket.
type FileTarget interface {
	Target
	Gatherer
	// Look inspects the output folder, and fails if another system manages it. If the job adds numbered files to a
	// folder that already has files, Look returns a description of the existing files. Otherwise it returns nil.
	// The argument wanted is the output format that the job specifies, if any.
	Look(ctx context.Context, wanted pb.Format) (*source.Held, error)
	// Existing reports for each output whether the job skips it. It fails if an output exists and the job may
	// neither skip nor replace it. The outputs must have passed CheckNames.
	Existing(ctx context.Context, outputs []Named) ([]bool, error)
	// Times returns when each of the named outputs was last written. A missing output has no entry. The result may have
	// entries for other files too. The names must have passed CheckNames.
	Times(ctx context.Context, names []string) (map[string]time.Time, error)
	// MissingParts returns, for each run that lacks one of its numbered files, how the names of its files begin.
	MissingParts(ctx context.Context, runs []*workpb.BookmarkRun) ([]string, error)
	// FinishCommits finishes any unfinished commits that have already begun to change the folder. It returns the
	// IDs of the jobs that began them. It returns no IDs if this job will replace those jobs' results.
	FinishCommits(ctx context.Context) (jobs []string, err error)
	// CheckInputs fails if the commit could remove an input file.
	CheckInputs(inputs []*workpb.Fragment) error
}

// TableTarget is a table whose rows are Parquet files in a folder, such as a Delta table.
type TableTarget interface {
	Target
	Marked
	// Describe returns the table as it is now, and its partition columns. A table that doesn't exist yet has no ID.
	Describe(ctx context.Context) (_ *workpb.OutputTable, partitionBy []string, _ error)
	// TakesResultColumns reports whether the job's result replaces the table's columns.
	TakesResultColumns() bool
	// Fit returns the columns for the job's plan. It fails if the table can't take a result with the given ones, whatever
	// its values are. The function mayBeNull reports whether a result's column of some type might hold only NULLs, and
	// tell gets the notes about columns that are replaced.
	Fit(result []*workpb.Column, mayBeNull func(typ string) bool, tell func(*pb.Note)) ([]*workpb.LakeField, error)
}

// Partitioning describes the partitions of a table or a folder for a message, as in "partitioned by shop, day(time)".
func Partitioning(columns []string, computed []*workpb.ComputedPartition) string {
	parts := slices.Clone(columns)
	for _, c := range computed {
		parts = append(parts, c.GetTransform()+"("+c.GetColumn()+")")
	}
	if len(parts) == 0 {
		return "not partitioned"
	}
	return "partitioned by " + strings.Join(parts, ", ")
}

// GuessedTypes returns the note for a table that gets columns whose types were guessed.
func GuessedTypes(table string, columns []*workpb.Column) *pb.Note {
	var list []string
	for _, c := range columns {
		list = append(list, jobspec.SQLName(c.GetName())+" "+c.GetType())
	}
	return note.GuessedTableTypes.New("name", table, "columns", note.List(list))
}

// In returns the FileTarget for a job's output folder. File access is confined to the worker's data roots r. In
// itself touches no file. From the job it uses the ID, the retry number and the sink. From the job's plan it uses
// the file encoding, the extension, the marker and the input folder.
func In(r *roots.Roots, job *workpb.JobContext) FileTarget {
	if modeOf(job) == skipsExisting {
		return published{folderOf(r, job)}
	}
	return folderOf(r, job)
}

func folderOf(r *roots.Roots, job *workpb.JobContext) FileTarget {
	if location.IsURL(job.GetSpec().GetSink().GetFiles().GetFolder()) {
		return inBucket(r, layoutOf(r, job))
	}
	return onDisk(r, layoutOf(r, job))
}

func onDisk(r *roots.Roots, l layout) *Folder {
	f := &Folder{layout: l, roots: r, origin: r.Origin()}
	f.epochs = &epochs{output: &f.layout, progress: diskProgress{f}}
	return f
}
