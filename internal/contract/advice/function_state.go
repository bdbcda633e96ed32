package advice

import (
	"cmp"
	"regexp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// ForLostFunctionState returns the notes for a job that continues earlier work. There is one note for each of the job's
// functions. It says that the function's variables were lost, because checkpoints don't include them.
//
// Only the function's author knows whether that matters, so --quiet normally hides the note. The note stays visible if
// the function probably keeps state, because it is a class or runs with -j 1. Cron may start an incremental job every
// minute, so such a job gets the note only if the function is a class and also runs with -j 1. A Go function
// is called concurrently and serves all of a worker's jobs, so it can keep a job's state only with -j 1.
func ForLostFunctionState(spec *pb.JobSpec) (notes []*pb.Note) {
	for _, s := range jobspec.FlattenedStages(spec) {
		function := cmp.Or(s.GetPython(), s.GetFunction())
		if jobspec.HasKeyedState(s.GetPythonOptions()) {
			continue // checkpoints include state that is declared with --state-by
		}

		isSerial := jobspec.EffectiveLimits(spec, s).GetConcurrency() == 1
		isVeryLikelyStateful := isSerial && isPythonClass(s)
		if function == "" || spec.GetIncremental() && !isVeryLikelyStateful {
			continue
		}

		n := note.StateLost.New("function", function)
		if s.GetPython() != "" {
			n = note.WithValues(n, "detail", ", or in per-key state with --state-by")
		} else if !isSerial {
			continue
		}
		if isSerial || isPythonClass(s) {
			n.Severity = note.Notice
		}
		notes = note.AppendUnique(notes, n)
	}
	return notes
}

// isPythonClass reports whether a Python stage's function is a class, or a method of a class.
func isPythonClass(s *pb.Stage) bool {
	_, function, _ := jobspec.ParsePythonReference(s.GetPython())
	name, _, _ := strings.Cut(function, ".")
	found, _ := regexp.MatchString(`(?m)^class\s+`+regexp.QuoteMeta(name)+`\b`, s.GetPythonOptions().GetModule())
	return found
}
