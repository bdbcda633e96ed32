package local

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/client/pool"
)

// Only a worker that exits with an error has failed to start. Its reason is the last line of its log.
func TestWorkerExit_OnlyErrorStatusIsFailedStart(t *testing.T) {
	for script, want := range map[string]pool.Allocation{
		"kill -9 $$": {WasRevoked: true},
		"exit 0":     {WasRevoked: true},
		"exit 143":   {WasRevoked: true},
		"echo 'millrace: no such folder' >&2; exit 2":     {Reason: "no such folder"},
		"yes | head -c 100000 >&2; echo last >&2; exit 1": {Reason: "last"},
	} {
		folder := t.TempDir()
		t.Chdir(folder)
		// The launcher runs `sh worker …`, so this file is the script.
		if err := os.WriteFile(filepath.Join(folder, "worker"), []byte("echo name w1; "+script), 0o600); err != nil {
			t.Fatal(err)
		}
		var said []string
		l, err := New("sh", folder, func(line string) { said = append(said, line) })
		if err == nil {
			err = l.Start(t.Context(), pool.Worker{Name: "p-a"})
		}
		if err != nil {
			t.Fatal(err)
		}
		l.watchers.Wait()
		list, _ := l.List(t.Context())
		want.ID, want.WorkerName, want.State = list[0].ID, "p-a", pool.Ended
		if list[0] != want || said[0] != "worker w1 is process "+want.ID {
			t.Errorf("%s: %+v and %q, want %+v", script, list[0], said, want)
		}
		if again, _ := l.List(t.Context()); len(again) > 0 {
			t.Errorf("%s: the ended worker is listed twice", script)
		}
	}
}
