package cli

import (
	"bufio"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// followUntilOutput runs a stream until it has printed a text, and returns all that it printed.
func (w *workspace) followUntilOutput(text string, args ...string) string {
	w.Helper()
	cmd := w.newCommand(args...)
	stderr := &strings.Builder{}
	cmd.Stderr = stderr
	stdout, _ := cmd.StdoutPipe() // StdoutPipe can fail only after Start
	if err := cmd.Start(); err != nil {
		w.Fatal(err)
	}

	printed := ""
	for lines := bufio.NewScanner(stdout); lines.Scan(); {
		printed += lines.Text() + " "
		if lines.Text() == text {
			_ = cmd.Process.Signal(syscall.SIGINT) // the caller checks the output
		}
	}
	if _ = cmd.Wait(); !strings.Contains(printed, text+" ") {
		w.Fatalf("the stream ended after %q: %s", printed, stderr)
	}
	return printed
}

func (w *workspace) renameFile(from, to string) {
	w.Helper()
	if err := os.Rename(filepath.Join(w.dir, from), filepath.Join(w.dir, to)); err != nil {
		w.Fatal(err)
	}
}

func TestStreamFiles_RotatedWhileStopped(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"app.log": "1\n2\n3\n"})
	args := w.splitArgs("run --follow --key k --format lines 'FROM input' app.log")
	w.followUntilOutput("3", args...)

	w.writeFile("app.log", "1\n2\n3\n4\n5\n6\n")
	w.renameFile("app.log", "app.log.1")
	w.writeFile("app.log", "7\n8\n9\n")
	if got := w.followUntilOutput("9", args...); got != "line 4 5 6 7 8 9 " {
		t.Errorf("got %q", got)
	}
}

func TestStreamFiles_RotatedWhileWaitingForValues(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for name, isDeleted := range map[string]bool{"renamed": false, "deleted": true} {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"app.csv": "id,u,v\n1,,\n", "next": "id,u,v\n3,7,7\n"})
			cmd := w.newCommand("run", "--follow", "SELECT id, u, v FROM input", "app.csv")
			stdout, _ := cmd.StdoutPipe() // the pipes can fail only after Start
			stderr, _ := cmd.StderrPipe()
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			defer cmd.Wait()
			defer cmd.Process.Signal(os.Interrupt)

			// The second note shows that the stream has begun to watch the file.
			awaitLineWith(t, stderr, firstWordsOf(note.WaitingForValues)+"u, v")
			file, err := os.OpenFile(filepath.Join(w.dir, "app.csv"), os.O_WRONLY|os.O_APPEND, 0)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := file.WriteString("2,5,\n"); err != nil || file.Close() != nil {
				t.Fatal(err)
			}
			awaitLineWith(t, stderr, firstWordsOf(note.WaitingForValues)+"v")

			if isDeleted {
				w.renameFile("next", "app.csv")
				awaitLineWith(t, stderr, "app.csv was truncated, replaced or removed")
				return
			}
			w.renameFile("app.csv", "app.csv.1")
			w.renameFile("next", "app.csv")
			lines := bufio.NewScanner(stdout)
			for _, want := range []string{"id,u,v", "1,,", "2,5,", "3,7,7"} {
				if lines.Scan(); lines.Text() != want {
					t.Fatalf("got the line %q, want %q", lines.Text(), want)
				}
			}
		})
	}
}

func TestStreamFiles_ReplacedPartFilesStopStream(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/a.txt": "1\n"})
	w.want(w.runLine("run 'FROM input' in -o mid/"), 0, "")
	args := w.splitArgs("run --follow 'FROM input' mid/")
	withKey := w.splitArgs("run --follow --key k 'FROM input' mid/")
	w.followUntilOutput("1", withKey...)

	overwrite := func() {
		w.writeFile("in/a.txt", "1\n2\n")
		w.want(w.runLine("run 'FROM input' in -o mid/ --overwrite"), 0, "")
	}
	w.want(w.runWithOutputHooks(w.newCommand(args...), func() {}, overwrite), 1, "line\n1\n", firstWordsOf(note.InputRebuilt))

	for _, remedy := range w.runAndWantNotes(withKey, note.InputRebuilt).GetRemedies() {
		for _, command := range [][]string{args, withKey} {
			if got := w.followUntilOutput("2", append(command, remedy.GetFlags()...)...); got != "line 1 2 " {
				t.Errorf("%q %s: got %q", command, remedy.GetText(), got)
			}
		}
	}
}
