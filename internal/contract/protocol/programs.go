package protocol

import (
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// MaxFailureOutputBytes limits Failure.output.
	MaxFailureOutputBytes = 2 << 10
	// MaxReportedPrograms limits the running programs in the progress of a lease or a job.
	MaxReportedPrograms = 16
	// maxBadRecordOutputLines limits the number of lines in BadRecord.output.
	maxBadRecordOutputLines = 5
)

// RunsProgramPerItem reports whether a stage's calls (see workpb.Calls) each run an external program.
func RunsProgramPerItem(s *workpb.StagePlan) bool {
	step := int(s.GetCalls().GetStep())
	return step < len(s.GetSteps()) && s.Steps[step].GetCommand().GetEach()
}

// TruncateToTail returns the end of a text as valid UTF-8, at most limit bytes.
func TruncateToTail(text string, limit int) string {
	text = strings.ToValidUTF8(text, "\uFFFD")
	return strings.Clone(strings.ToValidUTF8(text[max(0, len(text)-limit):], ""))
}

// lastLines returns the last few lines of a program's output, short enough to show in a list of failures.
func lastLines(output string) string {
	lines := strings.Split(TruncateToTail(strings.TrimRight(output, "\r\n"), MaxProgressTextBytes), "\n")
	return strings.Join(lines[max(0, len(lines)-maxBadRecordOutputLines):], "\n")
}

// TruncateRunningPrograms returns a copy of a list of running programs, truncated to the limits. Programs that wait for
// a child process come first.
func TruncateRunningPrograms(programs []*pb.RunningProgram) (truncated []*pb.RunningProgram) {
	var waiting, others []*pb.RunningProgram
	for _, p := range programs {
		if p.GetAwaitedChild() != "" {
			waiting = append(waiting, p)
		} else {
			others = append(others, p)
		}
	}

	for _, p := range slices.Concat(waiting, others)[:min(len(programs), MaxReportedPrograms)] {
		truncated = append(truncated, &pb.RunningProgram{
			Input:        Truncate(p.GetInput(), MaxProgressTextBytes),
			Line:         Truncate(p.GetLine(), MaxProgressTextBytes),
			AwaitedChild: Truncate(p.GetAwaitedChild(), MaxProgressTextBytes),
		})
	}
	return truncated
}
