package protocol

import (
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// MaxOutputBytes limits Failure.output.
	MaxOutputBytes = 2 << 10
	// MaxPrograms limits the running programs in the progress of a lease or a job.
	MaxPrograms = 16
	// listedLines limits the number of lines in BadRecord.output.
	listedLines = 5
)

// CallsProgram reports whether a stage's calls (see workpb.Calls) each run an external program.
func CallsProgram(s *workpb.StagePlan) bool {
	step := int(s.GetCalls().GetStep())
	return step < len(s.GetSteps()) && s.Steps[step].GetCommand().GetEach()
}

// Tail returns the end of a text as valid UTF-8, at most limit bytes.
func Tail(text string, limit int) string {
	text = strings.ToValidUTF8(text, "\uFFFD")
	return strings.Clone(strings.ToValidUTF8(text[max(0, len(text)-limit):], ""))
}

// lastLines returns the last few lines of a program's output, short enough to show in a list of failures.
func lastLines(output string) string {
	lines := strings.Split(Tail(strings.TrimRight(output, "\r\n"), MaxProgressBytes), "\n")
	return strings.Join(lines[max(0, len(lines)-listedLines):], "\n")
}

// ClipPrograms returns a copy of a list of running programs, truncated to the limits. Programs that wait for a
// child process come first.
func ClipPrograms(programs []*pb.RunningProgram) (clipped []*pb.RunningProgram) {
	var waiting, others []*pb.RunningProgram
	for _, p := range programs {
		if p.GetAwaitedChild() != "" {
			waiting = append(waiting, p)
		} else {
			others = append(others, p)
		}
	}
	for _, p := range slices.Concat(waiting, others)[:min(len(programs), MaxPrograms)] {
		clipped = append(clipped, &pb.RunningProgram{
			Input:        Clip(p.GetInput(), MaxProgressBytes),
			Line:         Clip(p.GetLine(), MaxProgressBytes),
			AwaitedChild: Clip(p.GetAwaitedChild(), MaxProgressBytes),
		})
	}
	return clipped
}
