package command

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestHomeFolder_WarnsOfDeletedFiles(t *testing.T) {
	f := newSandboxedWorker(t)
	for script, want := range map[string]string{
		`mkdir ~/results; touch ~/results/a`:                                 `"~/results/a"`,
		`touch "$TMPDIR/a" ~/.history`:                                       "",
		`cd; mkdir empty .config __pycache__; touch .config/a __pycache__/a`: "",
		`cd; ln -s /etc folder; ln -s /etc/passwd file; mkfifo pipe`:         "",
		`rm -r "$HOME"; ln -s /etc "$HOME"`:                                  "",
	} {
		s := New(&workpb.CommandStep{Argv: []string{script}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}, f.Isolator)
		var notes []*pb.Note
		a := newAttempt(t)
		a.EmitNote = func(n *pb.Note) { notes = append(notes, n) }
		must.OK(t, s.Run(t.Context(), &a.Attempt, linesInput("a\n"), &recordingOutput{}))
		must.OK(t, s.Close())
		if got := note.DeletedFiles.FindIn(notes).GetValues()["file"]; got != want {
			t.Errorf("%s: the warning names %q, want %q", script, got, want)
		}
	}
}
