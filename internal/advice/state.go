package advice

import (
	"cmp"
	"regexp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/note"
)

// ForContinued returns a note for each function of a job that continues earlier work. The note says that the
// function's variables are lost, because checkpoints don't include them.
//
// Only the function's author knows whether that matters, so --quiet normally hides the note. It stays visible if
// the function probably keeps state: if it is a class, or runs with -j 1. An incremental job, which cron may start
// every minute, gets the note only if both conditions hold.
func ForContinued(spec *pb.JobSpec) (notes []*pb.Note) {
	for _, s := range jobspec.Stages(spec) {
		function := cmp.Or(s.GetPython(), s.GetFunction())
		isAlone := jobspec.LimitsOf(spec, s).GetConcurrency() == 1
		if isLikely := isAlone && isClass(s); function == "" || spec.GetIncremental() && !isLikely {
			continue
		}
		n := note.StateLost.New("function", function)
		if isAlone || isClass(s) {
			n.Severity = note.Notice
		}
		notes = note.Add(notes, n)
	}
	return notes
}

// isClass reports whether a Python stage's module defines its function as a class, or as the method of one.
func isClass(s *pb.Stage) bool {
	_, function, _ := jobspec.SplitPython(s.GetPython())
	name, _, _ := strings.Cut(function, ".")
	found, _ := regexp.MatchString(`(?m)^class\s+`+regexp.QuoteMeta(name)+`\b`, s.GetPythonOptions().GetModule())
	return found
}
