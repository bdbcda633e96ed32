package runner

import (
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/protocol"
	"github.com/millrace/millrace/internal/runner/output"
)

// summarize adds an ended job's wall time and the location of its result to r.summary.
func (r *run) summarize(job *pb.Job) {
	r.summary.WallTime = durationpb.New(time.Since(r.started))
	switch folder := r.spec.GetSink().GetFiles().GetFolder(); {
	case !isDone(job) || r.Explain:
	case r.spec.GetSink().GetPostgres() != nil:
		r.summary.Output = &pb.SavedOutput{Path: jobspec.TableName(r.spec.GetSink().GetPostgres()), Bytes: job.GetStats().GetCounters().GetBytesOut()}
	case folder != "":
		written := job.GetStats().GetCounters()
		r.summary.Output = &pb.SavedOutput{Path: folder, Bytes: written.GetBytesOut(), Files: written.GetFilesOut()}
	case r.Output != nil:
		r.summary.Output = r.Output.Saved()
	}
}

// noteChanges emits the notes about columns that the output's format has changed. Workers report theirs as
// counters. CSV on standard output gets none, because it is the default in a pipe.
func (r *run) noteChanges(job *pb.Job) {
	if !isDone(job) || r.summary.GetOutput() == nil && r.Output != nil && r.Output.Format == output.CSV {
		return
	}
	notes := slices.Collect(maps.Keys(job.GetStats().GetCounters().GetCustom()))
	if r.Output != nil {
		notes = append(notes, r.Output.Notes()...)
	}
	slices.Sort(notes)
	for _, note := range slices.Compact(notes) {
		if strings.HasPrefix(note, protocol.ChangeNotePrefix) || note == protocol.MoreChangesNote {
			r.notef("%s", note)
		}
	}
	// The planner can't tell whether the client turns Arrow into a table or into text.
	keepsMetadata := r.spec.GetSink().GetFiles() != nil || r.Output != nil && r.Output.HoldsMetadata()
	for _, note := range job.GetNotes() {
		if keepsMetadata && strings.HasPrefix(note, protocol.MetadataNotePrefix) {
			r.notef("%s", note)
		}
	}
}

// noteLateDoubts emits the doubts about guessed types that only records after the sample have raised.
// Workers report them as counters.
func (r *run) noteLateDoubts(job *pb.Job) {
	for _, doubt := range slices.Sorted(maps.Keys(job.GetStats().GetCounters().GetCustom())) {
		tells := func(note string) bool { return strings.HasPrefix(note, doubt) }
		if strings.HasPrefix(doubt, protocol.GuessNotePrefix) && !slices.ContainsFunc(job.GetNotes(), tells) {
			r.notef("%s (--types changes that)", doubt)
		}
	}
}
