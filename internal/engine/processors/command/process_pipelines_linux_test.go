package command

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestSandbox_ChecksPipelines(t *testing.T) {
	isolator := newSandboxedWorker(t).Isolator
	run := func(script string) (string, error) {
		s := New(&workpb.CommandStep{Argv: []string{script}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}, isolator)
		defer func() { must.OK(t, s.Close()) }()
		return runStep(t, s, linesInput("a\n"))
	}

	got, err := run("head -qc 200000 /dev/zero missing | wc -c")
	if f := requireFailure(t, err, pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE); got != "200000\n" || !strings.Contains(f.GetMessage(), "in which head") {
		t.Errorf("got %q and %v", got, f)
	}
	if got, err := run("ls /proc/self/fd | xargs"); got != "0 1 2 3 8\n" || err != nil {
		t.Errorf("a program has the descriptors %q: %v", got, err)
	}
	if got, err := run("(yes; exit 3) | head -1"); got != "y\n" || err != nil {
		t.Errorf("got %q and %v", got, err)
	}
}
