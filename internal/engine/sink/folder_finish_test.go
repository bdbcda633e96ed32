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
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

const refused = "refused"

// shown returns the names and sizes of the files that a job would see when it lists the given path. The tests tell
// old files from new files by their sizes.
func shown(t *testing.T, entry string, o source.Options) (all string) {
	o.Growing, o.NoWait = true, true
	list, err := source.List(t.Context(), &pb.Source{Files: []string{entry}}, o)
	if errors.Is(err, source.ErrUnfinished) {
		return refused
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
			seen[entry] = append(seen[entry], shown(t, around+entry, source.Options{}))
		}
	}
	read()
	commit(read)
	read()
	for entry, states := range seen {
		before, after := states[0], states[len(states)-1]
		if before == refused || after == refused || entry == "/out" && before == after {
			t.Errorf("%s shows %q before the commit, and %q after it", entry, before, after)
		}
		for at, got := range states {
			if got != before && got != after && got != refused {
				t.Errorf("at stop %d, %s shows %q", at, entry, got)
			}
		}
	}
}

func worldOf(t *testing.T, c commitCase) *world {
	w := &world{T: t, around: inMemory(t), sink: proto.CloneOf(c.sink)}
	w.sink.Folder = w.around + "/out"
	must.OK(t, os.Mkdir(w.sink.Folder, 0o755))
	fill(t, w.around, strings.Fields(c.old)...)
	if len(c.sink.GetPartitionBy()) == 0 {
		w.f, w.list = w.job("j")
	} else {
		w.f = planned(t, "j", w.sink)
		w.list = listed(t, w.f, partitionFiles(t, w.f, "j", "k=1", "k=2")...)
	}
	return w
}

func TestAStoppedCommitIsNotReadInAFolder(t *testing.T) {
	for name, c := range commitCases {
		t.Run(name, func(t *testing.T) {
			w := worldOf(t, c)
			checkReads(t, w.around, func(stop func()) {
				always := &stopping{files: w.f.roots}
				always.stop = func() { always.at++; stop() }
				must.OK(t, w.place(always))
			})
		})
	}
}

func TestAStoppedCommitIsNotReadInABucket(t *testing.T) {
	b := storetest.NewBucket(t, "gs")
	b.Setenv()
	for name, c := range commitCases {
		t.Run(name, func(t *testing.T) {
			s := siteOn(t, b, c)
			checkReads(t, b.URL(""), func(stop func()) {
				var seen atomic.Int64
				s.f.bucket = hooked{s.bucket, func() error {
					if changes := int64(len(b.Requests(storetest.Write, storetest.Copy, storetest.Delete))); seen.Swap(changes) != changes {
						stop()
					}
					return nil
				}}
				must.OK(t, s.f.Place(t.Context(), s.list))
			})
		})
	}
	t.Run("between two requests of the reader", func(t *testing.T) {
		s, entry := siteOn(t, b, commitCases["partitions"]), b.URL("out/{k=1/*,k=2/*}")
		var begun atomic.Bool
		b.Hook(func(r storetest.Request) storetest.Fault {
			if r.Key == "out/k=2/" && !begun.Swap(true) {
				s.f.Place(t.Context(), s.list)
			}
			return storetest.Fault{}
		})
		if got := shown(t, entry, source.Options{}); strings.Count(got, "part-j") != 2 {
			t.Errorf("the reader shows %q", got)
		}
	})
}

func TestACommitRunsWhileItsFolderIsListed(t *testing.T) {
	w := worldOf(t, commitCases["partitions"])
	must.OK(t, os.Symlink("nowhere", w.f.path+"/k=1.link")) // listing this broken link, after k=1, triggers the commit
	commit := sync.OnceFunc(func() { must.OK(t, w.place(w.f.roots)) })
	if got := shown(t, w.f.path, source.Options{BrokenLink: func(string) { commit() }}); strings.Count(got, "part-j") != 2 {
		t.Errorf("the reader shows %q", got)
	}
}

// FinishCommits finishes a commit that was killed. If one of the staged files is lost, it undoes the commit
// instead.
func TestAKilledCommitIsFinishedByAnother(t *testing.T) {
	longtest.Skip(t)
	for _, loses := range []bool{false, true} {
		everywhere(t, func(w *world, at int) bool {
			want := visible(w.T, w.around)
			died := w.dies(at)
			if shown(w.T, w.f.path, source.Options{}) != refused {
				return died
			}
			if !loses || os.Remove(filepath.Join(w.f.path, w.f.hidden(), "b")) != nil {
				want = strings.TrimSpace(w.want)
			}
			_, err := FinishCommits(t.Context(), w.f.path)
			if got := strings.TrimSpace(tree(w.T, w.around)); err != nil || got != want {
				w.Errorf("killed at change %d: %v; there are %s, want %s", at, err, got, want)
			}
			return died
		})
	}
}

// An attacker can plant a staging folder in an archive. Once unpacked, the folder belongs to the user and so is
// trusted. Finishing its commit must not touch anything outside the output folder.
func TestAPlantedCommitStaysInItsFolder(t *testing.T) {
	for _, link := range []string{"out/_millrace-j/removed", "out/_millrace-j/folder-2", "out/_millrace-j.undone/removed", "_millrace-j/fresh"} {
		around, outside := inMemory(t), inMemory(t)
		staging := filepath.Dir(link)
		inside := filepath.Join("out", filepath.Base(staging))
		fill(t, around, "out/old", inside+"/a", staging+"/a", staging+"/marker/m")
		fill(t, outside, "0-secret")
		must.OK(t, os.Symlink(outside, filepath.Join(around, link)))
		f := &Folder{layout: layout{mode: appends, marker: "m"}, roots: (*roots.Roots)(nil)}
		list := &workpb.CommitList{Files: []*workpb.OutputFile{{Aside: "a", Name: "k/evil"}}, Remove: [][]byte{[]byte("secret"), []byte("old")}}
		must.OK(t, f.writeIntent(filepath.Join(around, inside), list))
		before := tree(t, outside)
		var during string
		f.path, f.roots = around+"/out", hookedFiles{f.roots, func() error { during += strings.TrimPrefix(tree(t, outside), before); return nil }}
		_, err := f.FinishCommits(t.Context())
		if after := tree(t, outside); after != before || during != "" {
			t.Errorf("with the link %s, the other folder got %.80q and has %q: %v", link, during, after, err)
		}
	}
}

// If a job can't finish another job's running commit, it undoes that commit. The undone commit must then fail.
func TestACommitThatAnotherJobUndoesFails(t *testing.T) {
	for _, completes := range []bool{false, true} {
		for at, reached := 0, true; reached; at++ {
			w := &world{T: t, sink: &pb.FileSink{Folder: inMemory(t), IfExists: pb.IfExists_IF_EXISTS_APPEND}}
			fill(t, w.sink.GetFolder(), SuccessMark)
			w.f, w.list = w.job("j")
			staging, _ := w.f.stagingPaths()
			reached = false
			err := w.place(&stopping{w.f.roots, 0, at, func() {
				must.OK(t, missingIsNil(os.Rename(staging, staging+source.UndoneSuffix)))
				if reached = true; completes {
					must.OK(t, w.f.Discard(t.Context()))
				}
			}})
			must.OK(t, w.f.Discard(t.Context()))
			if there := tree(t, w.f.path); (err == nil) != strings.Contains(there, "part-j") {
				t.Errorf("undone at change %d, the commit returns %v, and leaves %s", at, err, there)
			}
		}
	}
}

func TestTheAdviceForADamagedRecordWorks(t *testing.T) {
	out := inMemory(t)
	fill(t, out, "old", "_millrace-j/commit", "_millrace-j/marker/m")
	if _, err := FinishCommits(t.Context(), out); !strings.Contains(fmt.Sprint(err), "move _millrace-j* out of "+out) {
		t.Error(err)
	}
	must.OK(t, os.Rename(out+"/_millrace-j", inMemory(t)+"/kept"))
	_, err := FinishCommits(t.Context(), out)
	must.OK(t, err)
}

func TestAPlantedMarkerIsRefused(t *testing.T) {
	if _, _, err := new(layout).decodeIntent([]byte(`{"Marker": "/../../../x"}`), isBelow); !isOf(err, fatal) {
		t.Error(err)
	}
}
