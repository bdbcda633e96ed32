package runner

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/note"
)

// summarize adds an ended job's wall time and the location of its result to r.summary.
func (r *run) summarize(job *pb.Job) {
	r.summary.WallTime = durationpb.New(time.Since(r.started))
	out := endpoint.OutputOf(r.spec.GetSink())
	switch folder := r.spec.GetSink().GetFiles().GetFolder(); {
	case !api.HasResult(job) || r.Explain || job.GetBookmark().GetNothingNew():
	case job.GetHasEarlierResult() && !r.readsResult(): // report no output, because an earlier run wrote it
	case out.Commit == endpoint.Rows, out.Commit == endpoint.Messages && r.spec.GetFollow() == nil:
		r.summary.Output = &pb.SavedOutput{Path: out.Name, TakesRows: true, Bytes: job.GetStats().GetCounters().GetBytesOut()}
	case folder != "":
		written := job.GetStats().GetCounters()
		r.summary.Output = &pb.SavedOutput{Path: folder, Bytes: written.GetBytesOut(), Files: written.GetFilesOut()}
	case r.Output != nil:
		r.summary.Output = r.Output.Saved()
	}
}

// noteChanges emits the notes about values that had to be changed to fit the output format. It emits none for CSV
// on standard output, because CSV is the default in a pipe.
func (r *run) noteChanges(job *pb.Job) {
	printsCSV := r.summary.GetOutput() == nil && r.Output != nil && r.Output.Format == output.CSV
	if !api.HasResult(job) || printsCSV && !r.Output.CanReset() {
		return
	}
	notes := slices.Clone(job.GetNotes())
	if r.Output != nil {
		notes = note.Add(notes, r.Output.Notes()...)
	}
	slices.SortFunc(notes, func(a, b *pb.Note) int { return strings.Compare(a.GetText(), b.GetText()) })
	// Decide here whether dropped metadata deserves a note, because the planner can't tell which format the client
	// writes.
	keepsMetadata := r.spec.GetSink().GetFiles() != nil || r.Output != nil && r.Output.HoldsMetadata()
	for _, n := range note.Merged(notes) {
		if isAboutWriting(n) || keepsMetadata && note.DroppedMetadata.Is(n) {
			r.notice(n)
		}
	}
}

func isAboutWriting(n *pb.Note) bool {
	return slices.ContainsFunc(
		[]*note.Kind{note.ChangedOnWrite, note.MoreColumns, note.Misnamed, note.FileMissing},
		func(k *note.Kind) bool { return k.Is(n) },
	)
}

// warnOfRepeatedCalls extends a refusal that advises to rebuild the output file. Such a refusal comes from the
// client, so it lacks the hints that the coordinator adds to a job's failure.
func (r *run) warnOfRepeatedCalls(err error) error {
	refusal := api.AsError(err)
	if refusal.Note == nil || note.RetryCannotAdd.Is(refusal.Note) { // that note always includes the caution
		return err
	}
	before := refusal.Note.GetText()
	advice.WarnOfRepeatedCalls(r.spec, refusal.Note)
	if refusal.Note.GetText() == before {
		return err
	}
	message := strings.Replace(err.Error(), before, refusal.Note.GetText(), 1)
	return &api.Error{Code: refusal.Code, Message: message, Note: refusal.Note}
}

// maxTold is roughly how many emitted notices a run remembers, to avoid emitting them twice.
const maxTold = 200

// emitNotices emits each of the job's notices once, except for those that noteChanges handles. It skips a notice
// about dropped nanoseconds if the planner has already warned about that column's type.
func (r *run) emitNotices(job *pb.Job) {
	// Forget the notes that the job no longer lists. A stream drops old notes, and they never come back.
	if len(r.told) > maxTold {
		r.told = slices.DeleteFunc(r.told, func(n *pb.Note) bool { return !note.Contains(job.GetNotes(), n) })
	}
	for _, n := range note.Select(job.GetNotes(), note.Notice) {
		sameDoubt := func(planned *pb.Note) bool {
			return note.DroppedNanoseconds.Is(n) && note.GuessedType.Is(planned) && planned.Values["column"] == n.Values["column"]
		}
		if !isAboutWriting(n) && !slices.ContainsFunc(job.GetNotes(), sameDoubt) && !note.Contains(r.told, n) {
			r.told = append(r.told, n)
			r.note(n)
		}
	}
}
