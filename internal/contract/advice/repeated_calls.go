package advice

import (
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// RepeatedCallsCaution returns a warning that recomputing an incremental job's output repeats its calls, which may cost
// money or send mail. It must accompany any advice to recompute. It returns nil if the job makes no calls, or is
// starting over already.
func RepeatedCallsCaution(spec *pb.JobSpec) *pb.Note {
	makesCalls := slices.ContainsFunc(jobspec.FlattenedStages(spec), jobspec.RunsUserCode)
	if !spec.GetIncremental() || !makesCalls || jobspec.ResetsBookmark(spec) {
		return nil
	}
	return note.RepeatsCalls.New()
}

// AppendRepeatedCallsCaution appends the job's RepeatedCallsCaution to each note that is about recomputing output. The
// caution becomes part of the note's text, so that --quiet never shows the advice without it.
func AppendRepeatedCallsCaution(spec *pb.JobSpec, notes ...*pb.Note) {
	caution := RepeatedCallsCaution(spec)
	if caution == nil {
		return
	}

	for _, n := range notes {
		if note.ReplacedRuns.Is(n) || slices.ContainsFunc(n.GetRemedies(), recomputesOutput) {
			n.Text += note.LineBreak + caution.GetText()
		}
	}
}

func recomputesOutput(r *pb.Remedy) bool {
	return slices.Contains(r.GetFlags(), "--overwrite=true") || slices.Contains(r.GetFlags(), "--if-changed=replace")
}

// overwriteCautionHint returns the job's RepeatedCallsCaution if a failure recommends --overwrite, and otherwise nil.
// It searches the message because rare errors, such as a damaged bookmark, have no structured remedies. A failed
// program doesn't count, since the flag may be one of its own arguments.
func overwriteCautionHint(f *pb.Failure, spec *pb.JobSpec) *pb.Note {
	if !strings.Contains(f.GetMessage(), "--overwrite") || strings.Contains(f.GetMessage(), note.FailedCommandPrefix) {
		return nil
	}
	return RepeatedCallsCaution(spec)
}
