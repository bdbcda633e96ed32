package source

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

func TestOutputSurvey_SamplesLargeFolder(t *testing.T) {
	for _, c := range []struct {
		pattern string
		limit   int
	}{{"%d.csv", maxSurveyEntriesPerFolder}, {"k=%d/a.csv", maxSurveyNonEmptyFolders}} {
		s := OutputSurvey{Folder: t.TempDir(), IsAppending: true}
		for i := range c.limit + 10 {
			name := filepath.Join(s.Folder, fmt.Sprintf(c.pattern, i))
			if os.MkdirAll(filepath.Dir(name), 0o755) != nil || os.WriteFile(name, []byte("v\n1\n"), 0o644) != nil {
				t.Fatal(name)
			}
		}
		w := &surveyWalker{OutputSurvey: s, ctx: t.Context()}
		if err := w.walkFolder(""); err != nil || len(w.files) != c.limit {
			t.Errorf("%s: listed %d files: %v", c.pattern, len(w.files), err)
		}
		if held, err := s.InspectFolder(t.Context()); err != nil || len(held.SampledFiles) != min(c.limit, maxSurveySampleFiles) {
			t.Errorf("%s: opened %v: %v", c.pattern, held, err)
		}
	}
}

func TestCommitDetector_LimitsAncestorFolderScan(t *testing.T) {
	dir := t.TempDir()
	for i := range maxAncestorFolderEntries + 1 {
		if err := os.Symlink(".", filepath.Join(dir, fmt.Sprint(StagingFolderPrefix, i))); err != nil {
			t.Fatal(err)
		}
	}
	met := newCommitDetector(nil)
	for more, input := range []string{"other/k=1", "j=1/k=1"} {
		met.addFolderAndParents(filepath.Join(dir, input))
		if jobs, _ := met.listStagedJobsAndReceipts(dir); len(jobs) != maxAncestorFolderEntries+more {
			t.Errorf("above %s, %d entries were read", input, len(jobs))
		}
	}
}
