package runner

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/embedded"
)

func TestTheOldestSavedRunsMakeRoom(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	folder, _ := savedFolder()
	for age, id := range []string{"new", "old", "used"} {
		if err := writeSaved(id, &manifest{}, embedded.Remains{Saved: embedded.Saved{Snapshot: make([]byte, 10_000)}}); err != nil {
			t.Fatal(err)
		}
		if err := os.Chtimes(filepath.Join(folder, id), time.Time{}, time.Now().Add(-time.Duration(age)*time.Hour)); err != nil {
			t.Fatal(err)
		}
	}
	used, err := OpenSaved("used")
	if err != nil {
		t.Fatal(err)
	}
	defer used.Close()
	pruneSaved(folder, 15_000, nil)
	if err := os.Truncate(filepath.Join(folder, "new"), 5_000); err != nil {
		t.Fatal(err)
	}
	for id, want := range map[string]string{"new": "damaged", "old": "no saved run", "used": "another process", "../x": "needs the ID"} {
		if _, err := OpenSaved(id); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", id, err, want)
		}
	}
}
