package command

import (
	"context"
	"os"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// cancelWhenReady runs a script, and cancels it when it writes to standard error.
func cancelWhenReady(t *testing.T, in *sandbox.Isolator, each bool, script string) {
	t.Helper()
	s := New(&workpb.CommandStep{Argv: []string{script}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}, Each: each}, in)
	defer s.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	a := newAttempt(t)
	a.Log = func([]byte) { cancel() }
	requireFailure(t, s.Run(ctx, &a.Attempt, linesInput("a\n"), &recordingOutput{}), pb.OutcomeClass_OUTCOME_CLASS_CANCELLED)
}

// The outer shell dies of SIGTERM immediately, but its child still gets time to clean up.
func TestTermination_LetsChildrenCleanUp(t *testing.T) {
	const child = `sh -c 'trap "seq 100000 | sort >/dev/null && touch \"$0\"; exit" TERM; sh -c "echo >&2; exec sleep 1000" & wait' `
	check := func(t *testing.T, in *sandbox.Isolator, folder string) {
		for _, launcher := range []string{"", "setsid "} {
			for _, each := range []bool{false, true} {
				cancelWhenReady(t, in, each, launcher+child+"'"+folder+"/clean'; true")
				if err := os.Remove(folder + "/clean"); err != nil {
					t.Errorf("launcher %q, each %v: %v", launcher, each, err)
				}
			}
		}
	}
	check(t, nil, t.TempDir())
	t.Run("in a sandbox", func(t *testing.T) {
		f := newSandboxedWorker(t)
		check(t, f.Isolator, f.dir+"/data")
	})
}

func TestTermination_KillsProgramThatIgnoresSIGTERM(t *testing.T) {
	defer func(before time.Duration) { sigtermGracePeriod = before }(sigtermGracePeriod)
	sigtermGracePeriod = time.Millisecond
	cancelWhenReady(t, nil, false, `trap "" TERM; echo >&2; sleep 10000`)
}
