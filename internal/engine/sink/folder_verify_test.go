package sink

import (
	"os"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestFolderCommit_RefusesForgedLists(t *testing.T) {
	remove := func(name string) func(*workpb.CommitList) {
		return func(l *workpb.CommitList) { l.Remove = [][]byte{[]byte(name)} }
	}
	for name, forge := range map[string]func(*workpb.CommitList){
		"write outside":            func(l *workpb.CommitList) { l.Files[0].Name = "../theirs/f" },
		"choose a name":            func(l *workpb.CommitList) { l.Files[0].Name = "old" },
		"take from outside":        func(l *workpb.CommitList) { l.Files[0].Aside = "../../theirs/f" },
		"remove outside":           remove("../theirs"),
		"remove through a link":    remove("link/f"),
		"remove without overwrite": remove("old"),
	} {
		dir := t.TempDir()
		createFiles(t, dir, "theirs/f", "out/old")
		if err := os.Symlink("../theirs", dir+"/out/link"); err != nil {
			t.Fatal(err)
		}
		f := plannedFolder(t, "job", &pb.FileSink{Folder: dir + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE})
		list := mustPlanCommit(t, f, writeAttemptFile(t, f, "a", "text"))
		if name == "remove without overwrite" {
			f.mode = modeRequireEmpty
		}
		forge(list)
		before := dumpTree(t, dir)
		if err := f.ApplyCommit(t.Context(), list); !hasOutcomeClass(err, pb.OutcomeClass_OUTCOME_CLASS_FATAL) || dumpTree(t, dir) != before {
			t.Errorf("%s: %v; the files are %s", name, err, dumpTree(t, dir))
		}
	}
}

func TestFolderCommit_DoesNotWriteThroughSymlink(t *testing.T) {
	dir := t.TempDir()
	createFiles(t, dir, "theirs/f", "out/old")
	if err := os.Symlink("../theirs", dir+"/out/link"); err != nil {
		t.Fatal(err)
	}
	f := plannedFolder(t, "job", &pb.FileSink{Folder: dir + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE})
	list := mustPlanCommit(t, f, writeAttemptFile(t, f, "a", "text"))
	f.namePattern, list.Files[0].Name, list.Remove = "{dir}/{name}", "link/new", nil
	f.isResumedCommit = true // apply the list as it is; the job's own commit would list the link and remove it
	before := dumpTree(t, dir+"/theirs")
	if err := f.ApplyCommit(t.Context(), list); !hasOutcomeClass(err, pb.OutcomeClass_OUTCOME_CLASS_FATAL) || dumpTree(t, dir+"/theirs") != before {
		t.Errorf("%v; the files are %s", err, dumpTree(t, dir))
	}
}
