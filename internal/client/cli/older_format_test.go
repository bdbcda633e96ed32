package cli

import (
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// newOlderFormatWorkspace returns a workspace with the files that a program with format 1 has written:
//
//	cluster/  a coordinator's store with one job
//	runs/     the --store of `run --incremental -o marked/`, with its bookmark
//	marked/   the output of that run
//	half/     an output whose commit was killed
func newOlderFormatWorkspace(t *testing.T) *workspace {
	w := newWorkspace(t, map[string]string{"in/1.txt": "1\n"})
	if err := os.CopyFS(w.dir, os.DirFS("testdata/format1")); err != nil {
		t.Fatal(err)
	}
	w.changeFiles("chmod -R go-w . && mkdir -m 700 bookmarks && cp -R runs/bookmarks bookmarks/")
	return w
}

func TestOlderFormat_IsRejectedAndLeftUnchanged(t *testing.T) {
	const job = "run --command cat in "
	for line, folders := range map[string][]string{
		"coordinator --listen 127.0.0.1:0 --store cluster": {"cluster"},
		"admin store check cluster":                        {"cluster"},
		"admin store restored cluster --force":             {"cluster"},
		"list --store runs":                                {"runs"},
		job + "--store runs":                               {"runs"},
		job + "--store bookmarks --incremental -o marked/": {"bookmarks/bookmarks", "marked"},
		job + "--append -o half/":                          {"half"},
		job + "-o half/":                                   {"half"},
		"admin finish half":                                {"half"},
	} {
		t.Run(line, func(t *testing.T) {
			w := newOlderFormatWorkspace(t)
			contents := func() map[string]string {
				all := map[string]string{}
				for _, folder := range folders {
					maps.Copy(all, w.readFilesBelow(folder))
				}
				return all
			}
			before := contents()
			if got := w.runLine(line); got.exitStatus == 0 || !strings.Contains(got.stderr, "an older version of Millrace has written it, in format 1") {
				t.Errorf("got %+v, want a refusal", got)
			}
			if after := contents(); len(before) == 0 || !maps.Equal(before, after) {
				t.Errorf("the files were %q, and are %q", before, after)
			}
		})
	}
}

func TestOlderFormat_RemediesWork(t *testing.T) {
	w := newOlderFormatWorkspace(t)
	found, _ := filepath.Glob(filepath.Join(w.dir, "bookmarks/bookmarks/*"))
	id := filepath.Base(found[0])
	w.wantStdoutContains(w.runLine("list --bookmarks --store bookmarks"), 0, id, "unreadable")
	w.want(w.runLine("rm --store bookmarks "+id), 0, id+" removed\n")
	w.want(w.runLine("run --command cat in --store bookmarks --incremental -o marked/ --overwrite"), 0, "")
	w.want(w.runLine("run --command cat in -o half/ --overwrite"), 0, "")
	w.want(w.runLine("run --command cat marked half"), 0, "1\n1\n")
}

// An older journal in the state folder stops no new job.
func TestOlderFormat_JournalDoesNotBlockNewRuns(t *testing.T) {
	w := newOlderFormatWorkspace(t)
	found, _ := filepath.Glob(filepath.Join(w.dir, "runs/runs/*-1"))
	w.changeFiles("mkdir -m 700 state && mv runs state/millrace")
	w.want(w.runLine("run --command cat in"), 0, "1\n")
	w.want(w.runLine("retry "+filepath.Base(found[0])), 1, "", "an older version of Millrace has written it")
	if ids := w.listJobIDs(); len(ids) != 1 {
		t.Errorf("list shows %q, want only the new run", ids)
	}
}
