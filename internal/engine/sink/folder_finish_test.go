package sink

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

const refusedListing = "refused"

// listAsInput returns the names and sizes of the files that a job would see when it lists the given path. The tests
// tell old files from new files by their sizes.
func listAsInput(t *testing.T, entry string, o source.Options) (all string) {
	o.IsGrowingInput, o.SkipCommitWait = true, true
	list, err := source.List(t.Context(), &pb.Source{Files: []string{entry}}, o)
	if errors.Is(err, source.ErrUnfinishedCommit) {
		return refusedListing
	} else if err != nil {
		t.Error(err)
	}
	for _, f := range list {
		all += fmt.Sprintln(f.GetPath(), f.GetSizeBytes())
	}
	return all
}

// checkReads stops a commit at each step, and reads the output in several ways. Each read must show the state
// before the commit or the state after it.
func checkReads(t *testing.T, around string, commit func(stop func())) {
	var mu sync.Mutex
	seen := map[string][]string{}
	read := func() {
		mu.Lock()
		defer mu.Unlock()
		for _, entry := range []string{"/", "/out", "/out/k=1", "/out/deep", "/out/part*", "/o*/*/*"} {
			seen[entry] = append(seen[entry], listAsInput(t, around+entry, source.Options{}))
		}
	}
	read()
	commit(read)
	read()
	for entry, states := range seen {
		before, after := states[0], states[len(states)-1]
		if before == refusedListing || after == refusedListing || entry == "/out" && before == after {
			t.Errorf("%s shows %q before the commit, and %q after it", entry, before, after)
		}
		for at, got := range states {
			if got != before && got != after && got != refusedListing {
				t.Errorf("at stop %d, %s shows %q", at, entry, got)
			}
		}
	}
}

func newDiskFixture(t *testing.T, c commitCase) *diskFixture {
	w := &diskFixture{T: t, parentDir: memoryTempDir(t), sink: proto.CloneOf(c.sink)}
	w.sink.Folder = w.parentDir + "/out"
	must.OK(t, os.Mkdir(w.sink.Folder, 0o755))
	createFiles(t, w.parentDir, strings.Fields(c.old)...)
	if len(c.sink.GetPartitionBy()) == 0 {
		w.f, w.list = w.stageJob("j")
	} else {
		w.f = plannedFolder(t, "j", w.sink)
		w.list = mustPlanCommit(t, w.f, partitionFiles(t, w.f, "j", "k=1", "k=2")...)
	}
	return w
}

func TestPartialCommit_IsNotReadOnDisk(t *testing.T) {
	for name, c := range commitCases {
		t.Run(name, func(t *testing.T) {
			w := newDiskFixture(t, c)
			checkReads(t, w.parentDir, func(stop func()) {
				always := &interruptingFS{fileSystem: w.f.fsys}
				always.stop = func() { always.at++; stop() }
				must.OK(t, w.place(always))
			})
		})
	}
}

func TestPartialCommit_IsNotReadInBucket(t *testing.T) {
	b := storetest.NewBucket(t, "gs")
	b.Setenv()
	for name, c := range commitCases {
		t.Run(name, func(t *testing.T) {
			s := emulatorBucketFixture(t, b, c)
			checkReads(t, b.URL(""), func(stop func()) {
				var seen atomic.Int64
				s.f.bucket = hookedBucket{s.bucket, func() error {
					if changes := int64(len(b.Requests(storetest.OpWrite, storetest.OpCopy, storetest.OpDelete))); seen.Swap(changes) != changes {
						stop()
					}
					return nil
				}}
				must.OK(t, s.f.ApplyCommit(t.Context(), s.list))
			})
		})
	}
	t.Run("between two requests of the reader", func(t *testing.T) {
		s, entry := emulatorBucketFixture(t, b, commitCases["partitions"]), b.URL("out/{k=1/*,k=2/*}")
		var begun atomic.Bool
		b.SetFaultHook(func(r storetest.Request) storetest.Fault {
			if r.Key == "out/k=2/" && !begun.Swap(true) {
				s.f.ApplyCommit(t.Context(), s.list)
			}
			return storetest.Fault{}
		})
		if got := listAsInput(t, entry, source.Options{}); strings.Count(got, "part-j") != 2 {
			t.Errorf("the reader shows %q", got)
		}
	})
}

func TestPartialCommit_IsNotSeenByConcurrentListing(t *testing.T) {
	w := newDiskFixture(t, commitCases["partitions"])
	must.OK(t, os.Symlink("nowhere", w.f.path+"/k=1.link")) // listing this broken link, after k=1, triggers the commit
	commit := sync.OnceFunc(func() { must.OK(t, w.place(w.f.fsys)) })
	if got := listAsInput(t, w.f.path, source.Options{OnBrokenSymlink: func(string) { commit() }}); strings.Count(got, "part-j") != 2 {
		t.Errorf("the reader shows %q", got)
	}
}

// FinishCommits finishes a commit that was killed. If one of the staged files is lost, it undoes the commit
// instead.
func TestFinishCommits_FinishesOrUndoesKilledCommit(t *testing.T) {
	longtest.Skip(t)
	for _, loses := range []bool{false, true} {
		forEachInterruption(t, func(w *diskFixture, at int) bool {
			want := dumpVisibleTree(w.T, w.parentDir)
			died := w.killCommitAt(at)
			if listAsInput(w.T, w.f.path, source.Options{}) != refusedListing {
				return died
			}
			if !loses || os.Remove(filepath.Join(w.f.path, w.f.stagingFolderName(), "b")) != nil {
				want = strings.TrimSpace(w.want)
			}
			_, err := FinishCommits(t.Context(), w.f.path)
			if got := strings.TrimSpace(dumpTree(w.T, w.parentDir)); err != nil || got != want {
				w.Errorf("killed at change %d: %v; there are %s, want %s", at, err, got, want)
			}
			return died
		})
	}
}

// An attacker can plant a staging folder in an archive. Once unpacked, the folder belongs to the user and so is
// trusted. Finishing its commit must not touch anything outside the output folder.
func TestFinishCommits_ConfinesForgedCommitToFolder(t *testing.T) {
	for _, link := range []string{"out/_millrace-j/removed", "out/_millrace-j/folder-2", "out/_millrace-j.undone/removed", "_millrace-j/fresh"} {
		around, outside := memoryTempDir(t), memoryTempDir(t)
		staging := filepath.Dir(link)
		inside := filepath.Join("out", filepath.Base(staging))
		createFiles(t, around, "out/old", inside+"/a", staging+"/a", staging+"/marker/m")
		createFiles(t, outside, "0-secret")
		must.OK(t, os.Symlink(outside, filepath.Join(around, link)))
		f := &DiskFolder{folderLayout: folderLayout{mode: modeAppend, stagingMarker: "m"}, fsys: (*dataroots.Roots)(nil)}
		list := &workpb.CommitList{Files: []*workpb.OutputFile{{Aside: "a", Name: "k/evil"}}, Remove: [][]byte{[]byte("secret"), []byte("old")}}
		must.OK(t, os.WriteFile(filepath.Join(around, inside, source.CommitRecordName), must.Get(f.encodeIntent(list)), 0o644))
		before := dumpTree(t, outside)
		var during string
		f.path, f.fsys = around+"/out", hookedFiles{f.fsys, func() error { during += strings.TrimPrefix(dumpTree(t, outside), before); return nil }}
		_, err := f.FinishCommits(t.Context())
		if after := dumpTree(t, outside); after != before || during != "" {
			t.Errorf("with the link %s, the other folder got %.80q and has %q: %v", link, during, after, err)
		}
	}
}

// If a job can't finish another job's running commit, it undoes that commit. The undone commit must then fail.
func TestFolderCommit_FailsIfAnotherJobUndoesIt(t *testing.T) {
	for _, completes := range []bool{false, true} {
		for at, reached := 0, true; reached; at++ {
			w := &diskFixture{T: t, sink: &pb.FileSink{Folder: memoryTempDir(t), IfExists: pb.IfExists_IF_EXISTS_APPEND}}
			createFiles(t, w.sink.GetFolder(), SuccessFileName)
			w.f, w.list = w.stageJob("j")
			staging, _ := w.f.stagingPaths()
			reached = false
			err := w.place(&interruptingFS{w.f.fsys, 0, at, func() {
				must.OK(t, ignoreErrNotExist(os.Rename(staging, staging+source.RolledBackStagingSuffix)))
				if reached = true; completes {
					must.OK(t, w.f.Discard(t.Context()))
				}
			}})
			must.OK(t, w.f.Discard(t.Context()))
			if there := dumpTree(t, w.f.path); (err == nil) != strings.Contains(there, "part-j") {
				t.Errorf("undone at change %d, the commit returns %v, and leaves %s", at, err, there)
			}
		}
	}
}

func TestFinishCommits_AdviceForDamagedIntentWorks(t *testing.T) {
	out := memoryTempDir(t)
	createFiles(t, out, "old", "_millrace-j/commit", "_millrace-j/marker/m")
	if _, err := FinishCommits(t.Context(), out); !strings.Contains(fmt.Sprint(err), "move _millrace-j* out of "+out) {
		t.Error(err)
	}
	must.OK(t, os.Rename(out+"/_millrace-j", memoryTempDir(t)+"/kept"))
	_, err := FinishCommits(t.Context(), out)
	must.OK(t, err)
}

func TestCommitIntent_RefusesMarkerWithPathSeparators(t *testing.T) {
	if _, _, err := new(folderLayout).decodeIntent([]byte(`{"Marker": "/../../../x"}`), isCleanLocalPath); !hasOutcomeClass(err, fatal) {
		t.Error(err)
	}
}
