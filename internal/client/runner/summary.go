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
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// addResultToSummary adds an ended job's wall time and the location of its result to r.summary.
func (r *jobRun) addResultToSummary(job *pb.Job) {
	r.summary.WallTime = durationpb.New(time.Since(r.startedAt))

	out := connectorspec.TraitsForSink(r.spec.GetSink())
	switch folder := r.spec.GetSink().GetFiles().GetFolder(); {
	case !api.HasResult(job) || r.PlanOnly || job.GetBookmark().GetNothingNew(): // nothing was written
	case job.GetHasEarlierResult() && !r.clientReadsResult(): // report no output, because an earlier run wrote it
	case out.CommitMode == connectorspec.CommitRows, out.CommitMode == connectorspec.SendMessages && r.spec.GetFollow() == nil:
		r.summary.Output = &pb.SavedOutput{Path: out.DisplayName, TakesRows: true, Bytes: job.GetStats().GetCounters().GetBytesOut()}
	case folder != "":
		written := job.GetStats().GetCounters()
		r.summary.Output = &pb.SavedOutput{Path: folder, Bytes: written.GetBytesOut(), Files: written.GetFilesOut()}
	case r.Output != nil:
		r.summary.Output = r.Output.SavedOutput()
	}
}

// emitConversionNotes emits the notes about values that had to be changed to fit the output format. It emits none for
// CSV on standard output, because CSV is the default in a pipe.
func (r *jobRun) emitConversionNotes(job *pb.Job) {
	printsCSV := r.summary.GetOutput() == nil && r.Output != nil && r.Output.Format == output.CSV
	if !api.HasResult(job) || printsCSV && !r.Output.CanReset() {
		return
	}

	notes := slices.Clone(job.GetNotes())
	if r.Output != nil {
		notes = note.AppendUnique(notes, r.Output.Notes()...)
	}
	slices.SortFunc(notes, func(a, b *pb.Note) int { return strings.Compare(a.GetText(), b.GetText()) })

	// Decide here whether dropped metadata deserves a note, because the planner can't tell which format the client
	// writes.
	keepsMetadata := r.spec.GetSink().GetFiles() != nil || r.Output != nil && r.Output.FormatSupportsMetadata()
	for _, n := range note.MergeSimilar(notes) {
		if isOutputConversionNote(n) || keepsMetadata && note.DroppedMetadata.Is(n) {
			r.emitAsNotice(n)
		}
	}
}

// isOutputConversionNote reports whether a note describes how the result was adapted to its output.
func isOutputConversionNote(n *pb.Note) bool {
	return slices.ContainsFunc(
		[]*note.Kind{note.ChangedOnWrite, note.MoreColumns, note.Misnamed, note.FileMissing},
		func(k *note.Kind) bool { return k.Is(n) },
	)
}

// addRepeatedCallsWarning extends an error that advises the user to rebuild the output file, with a caution that this
// repeats the calls of their code. The coordinator adds that caution to a job's failure, but this error comes from the
// client.
func (r *jobRun) addRepeatedCallsWarning(err error) error {
	refusal := api.AsError(err)
	if refusal.Note == nil || note.RetryCannotAdd.Is(refusal.Note) { // that note always includes the caution
		return err
	}

	before := refusal.Note.GetText()
	advice.AppendRepeatedCallsCaution(r.spec, refusal.Note)
	if refusal.Note.GetText() == before {
		return err
	}

	message := strings.Replace(err.Error(), before, refusal.Note.GetText(), 1)
	return &api.Error{Code: refusal.Code, Message: message, Note: refusal.Note}
}

// maxRememberedNotices is roughly how many emitted notices a run remembers, to avoid emitting them twice.
const maxRememberedNotices = 200

// emitNewJobNotices emits each of the job's notices once, except for those that emitConversionNotes handles.
func (r *jobRun) emitNewJobNotices(job *pb.Job) {
	// Forget the notes that the job no longer lists. A stream drops old notes, and they never come back.
	if len(r.emittedJobNotices) > maxRememberedNotices {
		r.emittedJobNotices = slices.DeleteFunc(r.emittedJobNotices, func(n *pb.Note) bool { return !note.Contains(job.GetNotes(), n) })
	}

	for _, n := range note.FilterBySeverity(job.GetNotes(), note.Notice) {
		if !isOutputConversionNote(n) && !note.Contains(r.emittedJobNotices, n) {
			r.emittedJobNotices = append(r.emittedJobNotices, n)
			r.emitNote(n)
		}
	}
}
