package command

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestMain(m *testing.M) {
	switch {
	case os.Getenv(warmModeEnvVar) != "":
		runAsWarmProgram()
	case os.Getenv(workerModeEnvVar) != "":
		runAsWorker()
	default:
		os.Exit(m.Run())
	}
}

// workerModeEnvVar is the environment variable that makes the test binary act as a worker that runs
// spawnDescendantsScript.
const workerModeEnvVar = "COMMAND_TEST_WORKER"

func runAsWorker() {
	s := New(&workpb.CommandStep{Argv: []string{spawnDescendantsScript + "echo $$; wait"}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}, nil)
	a := processor.Attempt{Threads: 1, ReportRead: func(int64, int64) {}}
	out := &lineCallbackOutput{line: func(line string) { fmt.Println(line) }}
	if err := s.Run(context.Background(), &a, linesInput(""), out); err != nil {
		panic(err)
	}
}

// spawnDescendantsScript starts a child, a grandchild, and a process that leaves the process group and the session. It
// prints their PIDs.
const spawnDescendantsScript = `
	sleep 1000 & echo $!
	sh -c 'sleep 1000 & echo $!; wait' &
	setsid sh -c 'echo $$; exec sleep 1000' &
`

// lineCallbackOutput gives each line to a function.
type lineCallbackOutput struct {
	recordingOutput
	pending string
	line    func(string)
}

func (s *lineCallbackOutput) Write(p []byte) (int, error) {
	s.pending += string(p)
	for {
		line, rest, ok := strings.Cut(s.pending, "\n")
		if !ok {
			return len(p), nil
		}
		s.pending = rest
		s.line(line)
	}
}
