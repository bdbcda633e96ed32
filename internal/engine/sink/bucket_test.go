package sink

import (
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// commitCase is a test case in which two files are committed to the folder "out".
type commitCase struct {
	sink *pb.FileSink
	old  string // the keys that exist before the commit, each with the content "old"
	want string
}

var commitCases = map[string]commitCase{
	"new":        {&pb.FileSink{}, "out2/x", "out/_SUCCESS= out/part-j-00000.csv=j out/part-j-00001.csv=j out2/x=old"},
	"new, named": {&pb.FileSink{Name: "{name}"}, "out2/x", "out/_SUCCESS= out/_SUCCESS-j= out/a=j out/b=j out2/x=old"},
	"overwrite": {&pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_OVERWRITE}, "out/_SUCCESS out/a+%20 out/deep/x out2/x",
		"out/_SUCCESS= out/part-j-00000.csv=j out/part-j-00001.csv=j out2/x=old"},
	"overwrite, named": {&pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_OVERWRITE, Name: "{name}"}, "out/_SUCCESS out/a out/y", "out/_SUCCESS= out/_SUCCESS-j= out/a=j out/b=j"},
	"append":           {&pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_APPEND}, "out/_SUCCESS out/x", "out/_SUCCESS= out/part-j-00000.csv=j out/part-j-00001.csv=j out/x=old"},
	"append, named":    {&pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_APPEND, Name: "{name}"}, "out/_SUCCESS out/x", "out/_SUCCESS= out/a=j out/b=j out/x=old"},
	"partitions": {&pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS, PartitionBy: []string{"k"}}, "out/_SUCCESS out/k=1/x out/k=10/x",
		"out/_SUCCESS= out/k=1/part-j-00000.csv=j out/k=10/x=old out/k=2/part-j-00001.csv=j"},

	// The result of job j is incomplete if the folder ends without a success mark.
	"new, incomplete": {&pb.FileSink{}, "out2/x", "out/_SUCCESS-j= out/part-j-00000.csv=j out/part-j-00001.csv=j out2/x=old"},
	"append, incomplete": {&pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_APPEND}, "out/_SUCCESS out/x",
		"out/_SUCCESS-j= out/part-j-00000.csv=j out/part-j-00001.csv=j out/x=old"},
}

// bucketFixture is a test bucket, together with a commit of the job "j" that is ready to be placed in it.
type bucketFixture struct {
	*testing.T
	commitCase
	bucket  bucket.Bucket
	objects func() map[string]string
	before  string // the bucket's contents before the job
	f       *bucketFolder
	list    *workpb.CommitList
}

func memoryBucketFixture(t *testing.T, c commitCase) *bucketFixture {
	m := &mapBucket{objects: map[string]string{}}
	return newBucketFixture(t, c, m, m.snapshot)
}

func newBucketFixture(t *testing.T, c commitCase, b bucket.Bucket, objects func() map[string]string) *bucketFixture {
	s := &bucketFixture{T: t, commitCase: c, bucket: b, objects: objects}
	for key := range strings.FieldsSeq(c.old) {
		content := "old"
		if strings.HasSuffix(key, SuccessFileName) {
			content = ""
		}
		must.OK(t, b.Create(t.Context(), key, strings.NewReader(content)))
	}
	s.before = s.contents()
	s.f, s.list = s.stage("j", c.sink)
	return s
}

// stage runs a job until it has its commit list. One of the job's attempts loses.
func (s *bucketFixture) stage(job string, to *pb.FileSink) (_ *bucketFolder, list *workpb.CommitList) {
	f := &bucketFolder{folderLayout: folderWithMarker(job, "", to).folderLayout, bucket: s.bucket, keyPrefix: "out/"}
	f.isResultIncomplete = job == "j" && strings.HasPrefix(s.want, "out/_SUCCESS-j")
	marker, err := f.CreateStaging(s.Context())
	must.OK(s.T, err)
	f.stagingMarker, f.path = marker, "lake/out" // use a plain path, because checking a URL would access a real bucket
	writeAttemptFile(s.T, f, "a", "lost")
	if len(to.GetPartitionBy()) > 0 {
		return f, mustPlanCommit(s.T, f, partitionFiles(s.T, f, job, "k=1", "k=2")...)
	}
	return f, mustPlanCommit(s.T, f, writeAttemptFile(s.T, f, "a", job), writeAttemptFile(s.T, f, "b", job))
}

func (s *bucketFixture) contents() string {
	all := s.objects()
	keys := slices.Sorted(maps.Keys(all))
	for i, key := range keys {
		keys[i] += "=" + all[key]
	}
	return strings.Join(keys, " ")
}

func (s *bucketFixture) wantContents(want string, at int) {
	s.Helper()
	if got := s.contents(); got != want {
		s.Fatalf("at request %d: the bucket holds %q, want %q", at, got, want)
	}
}

// folderPausedAt returns the job's folder as seen by a worker that calls pause before one of its requests. The argument
// at is the index of that request. If pause returns an error, that request and all later requests fail.
func (s *bucketFixture) folderPausedAt(at int, reached *bool, pause func() error) *bucketFolder {
	var mu sync.Mutex
	var err error
	f := *s.f
	f.bucket = hookedBucket{s.bucket, func() error {
		mu.Lock()
		defer mu.Unlock()
		if at--; at == -1 {
			*reached, err = true, pause()
		}
		return err
	}}
	return &f
}

func failUnavailable() error { return bucket.ErrUnavailable }

// commitFaults lists ways to disturb a commit at a given request. Each function reports whether the commit got as far
// as that request.
var commitFaults = map[string]func(s *bucketFixture, at int) (reached bool){
	"killed and repeated": func(s *bucketFixture, at int) (reached bool) {
		s.folderPausedAt(at, &reached, failUnavailable).ApplyCommit(s.Context(), s.list)
		for range 2 {
			must.OK(s.T, s.f.ApplyCommit(s.Context(), s.list))
			s.wantContents(s.want, at)
		}
		return reached
	},
	"given up": func(s *bucketFixture, at int) (reached bool) {
		err := s.folderPausedAt(at, &reached, failUnavailable).ApplyCommit(s.Context(), s.list)
		_, decided := s.objects()[s.f.stagedKey(s.f.verdictObjectName())]
		for n, killed := 0, true; killed; n++ { // kill the cleanup too, one request later each time
			killed = false
			s.folderPausedAt(n, &killed, failUnavailable).Discard(s.Context())
		}
		if err != nil && !decided {
			s.wantContents(s.before, at)
		} else {
			s.wantContents(s.want, at)
		}
		return reached
	},
	"finished by another job": func(s *bucketFixture, at int) (reached bool) {
		s.folderPausedAt(at, &reached, failUnavailable).ApplyCommit(s.Context(), s.list)
		hasBegun := s.objects()[s.f.stagedKey("commit")] != "" && s.objects()[s.f.stagedKey(stagingMarkerName)] != ""
		jobs, err := (&bucketFolder{folderLayout: folderLayout{commitName: "k"}, bucket: s.bucket, keyPrefix: "out/"}).FinishCommits(s.Context())
		must.OK(s.T, err)
		if hasBegun || len(jobs) > 0 {
			s.wantContents(s.want, at)
		}
		return reached
	},
	"discarded meanwhile": func(s *bucketFixture, at int) (reached bool) {
		err := s.folderPausedAt(at, &reached, func() error { return s.f.Discard(s.Context()) }).ApplyCommit(s.Context(), s.list)
		must.OK(s.T, s.f.Discard(s.Context()))
		if err == nil {
			s.wantContents(s.want, at)
		} else if got := s.contents(); strings.Count(got, "=j") != 2 && "out/_SUCCESS= "+got != s.before { // a delayed delete may have removed the old success mark
			s.wantContents(s.before, at)
		}
		return reached
	},
	"overtaken by another worker": func(s *bucketFixture, at int) (reached bool) {
		must.OK(s.T, s.folderPausedAt(at, &reached, func() error { return s.f.ApplyCommit(s.Context(), s.list) }).ApplyCommit(s.Context(), s.list))
		s.wantContents(s.want, at)
		return reached
	},
	"overwritten by another job": func(s *bucketFixture, at int) (reached bool) {
		s.folderPausedAt(at, &reached, func() error {
			f, list := s.stage("k", &pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_OVERWRITE, Name: "{name}"})
			return f.ApplyCommit(s.Context(), list)
		}).ApplyCommit(s.Context(), s.list)
		must.OK(s.T, s.f.Discard(s.Context()))
		got := strings.TrimSuffix(s.contents(), " out2/x=old")
		if s.f.isResultIncomplete && strings.HasPrefix(got, "out/_SUCCESS-k") { // a delayed delete may have removed the new success mark
			got = "out/_SUCCESS= " + got
		}
		if reached && got != "out/_SUCCESS= out/_SUCCESS-k= out/a=k out/b=k" {
			s.Fatalf("at request %d: the bucket holds %q", at, got)
		}
		return reached
	},
}

func runCommitFaults(t *testing.T, prepare func(*testing.T, commitCase) *bucketFixture) {
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.DiscardHandler))
	for name, c := range commitCases {
		for mishap, try := range commitFaults {
			t.Run(name+"/"+mishap, func(t *testing.T) {
				at := 0
				for try(prepare(t, c), at) {
					at++
				}
				if at < 10 {
					t.Errorf("the commit made %d requests", at)
				}
			})
		}
	}
}

func TestBucketCommit_SurvivesFaultAtEachRequest(t *testing.T) {
	runCommitFaults(t, memoryBucketFixture)
}

func TestBucketCommit_SurvivesFaultsOnEmulators(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		t.Run(scheme, func(t *testing.T) {
			b := storetest.NewBucket(t, scheme)
			b.Setenv()
			prepare := func(t *testing.T, c commitCase) *bucketFixture { return emulatorBucketFixture(t, b, c) }
			if os.Getenv("BUCKET_TESTS") == "full" {
				runCommitFaults(t, prepare)
			}
			const midway = 12
			commitFaults["overtaken by another worker"](prepare(t, commitCases["overwrite, named"]), midway)
		})
	}
}

// In an Azure account with a hierarchical namespace, later jobs would take a leftover directory for the staging folder of
// a running job.
func TestBucketCleanup_RemovesStagingDirectories(t *testing.T) {
	b := storetest.NewBucket(t, "az")
	b.Setenv()
	wantNoStaging := func(after string) {
		t.Helper()
		if dirs := b.Directories(); !slices.Contains(dirs, "out") || strings.Contains(fmt.Sprint(dirs), stagingPrefix) {
			t.Errorf("after %s, the directories are %q", after, dirs)
		}
	}

	s := emulatorBucketFixture(t, b, commitCases["overwrite"])
	const leftover = "out/" + stagingPrefix + "old/deep/x" // an earlier version has deleted only the object
	must.OK(t, s.bucket.Create(t.Context(), leftover, strings.NewReader("")))
	must.OK(t, s.bucket.Delete(t.Context(), leftover))
	must.OK(t, s.f.ApplyCommit(t.Context(), s.list))
	s.wantContents(s.want, 0)
	wantNoStaging("an overwrite")

	discarded, _ := s.stage("k", &pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_APPEND})
	must.OK(t, discarded.Discard(t.Context()))
	wantNoStaging("a discarded job")

	table := bucketTableFolder{discarded}
	must.Get(discarded.CreateStaging(t.Context()))
	must.OK(t, s.bucket.Create(t.Context(), table.stagedKey(claimsDirName+"/a/b"), strings.NewReader("")))
	must.OK(t, table.RemoveJobFiles(t.Context(), nil, false))
	wantNoStaging("a write to a table")
}

// Two jobs, j and k, have staged files that they append to the same folder.
func TestBucketCommit_HandlesConcurrentAppends(t *testing.T) {
	t.Run("overlapping commits both succeed", func(t *testing.T) {
		s := memoryBucketFixture(t, commitCases["append"])
		k, listOfK := s.stage("k", s.sink)

		// Job j pauses before a request in the middle of its commit, and k commits completely during the pause.
		const midwayRequest = 8
		var paused bool
		commitK := func() error { return k.ApplyCommit(t.Context(), listOfK) }
		must.OK(t, s.folderPausedAt(midwayRequest, &paused, commitK).ApplyCommit(t.Context(), s.list))
		if !paused {
			t.Fatalf("the commit of j ended before request %d, so the two commits did not overlap", midwayRequest)
		}
		const want = "out/_SUCCESS= out/part-j-00000.csv=j out/part-j-00001.csv=j out/part-k-00000.csv=k out/part-k-00001.csv=k out/x=old"
		if got := s.contents(); got != want {
			t.Errorf("the bucket contains %q, want the old file and the files of both jobs: %q", got, want)
		}
	})
	t.Run("the second commit fails if the file names are the same", func(t *testing.T) {
		s := memoryBucketFixture(t, commitCases["append, named"])
		k, listOfK := s.stage("k", s.sink)
		must.OK(t, s.f.ApplyCommit(t.Context(), s.list))
		if err := k.ApplyCommit(t.Context(), listOfK); !hasOutcomeClass(err, fatal) {
			t.Errorf("the commit of k returned %v, want a fatal error because j has already written files with these names", err)
		}
		must.OK(t, k.Discard(t.Context()))
		if got := s.contents(); got != s.want {
			t.Errorf("after k was discarded, the bucket contains %q, want only the old file and the files of j: %q", got, s.want)
		}
	})
}

func TestBucketCommit_RefusesForgedLists(t *testing.T) {
	for name, removals := range map[string][]string{
		"new": {"x"}, "append": {"x", SuccessFileName}, "partitions": {"k=10/x", "k=1/../k=10/x", "x"},
		"overwrite": {"", "../out2/x", `..\out2\x`, "part-j-00000.csv", "_millrace-j/marker"},
	} {
		s := memoryBucketFixture(t, commitCases[name])
		before, file := s.contents(), s.list.Files[0]
		lists := []*workpb.CommitList{
			{Files: []*workpb.OutputFile{{Aside: file.Aside, Name: "x"}}},
			{Files: []*workpb.OutputFile{{Aside: "../../out2/x", Name: file.Name}}},
		}
		for _, removed := range removals {
			lists = append(lists, &workpb.CommitList{Files: s.list.Files, Remove: [][]byte{[]byte(removed)}})
		}
		for _, list := range lists {
			if err := s.f.ApplyCommit(t.Context(), list); !hasOutcomeClass(err, fatal) || s.contents() != before {
				t.Errorf("%s: %v: %v", name, list, err)
			}
		}
	}
}

// A restarted job may find the staging folder that it created before the restart. The output must still count as
// empty.
func TestBucketCheck_IgnoresOwnEarlierStaging(t *testing.T) {
	s := memoryBucketFixture(t, commitCases["new"])
	for job, empty := range map[string]bool{"j-retry-1": true, "j2": false} {
		if s.f.commitName = job; (s.f.Check(t.Context()) == nil) != empty {
			t.Errorf("for %s, the folder is empty: %v", job, !empty)
		}
	}
}

func TestBucketUploads_OverlapWithinMemoryBudget(t *testing.T) {
	for size, want := range map[int]int{1: bucket.DefaultConcurrency, 900 << 10: 18} {
		synctest.Test(t, func(t *testing.T) {
			var begun atomic.Int64
			answer := make(chan error)
			u := newBucketStager(t.Context(), hookedBucket{before: func() error { begun.Add(1); <-answer; return failUnavailable() }}, "")
			go func() {
				synctest.Wait()
				if begun.Load() != int64(want) {
					t.Errorf("%d files of %d bytes are uploaded at once, want %d", begun.Load(), size, want)
				}
				close(answer)
			}()
			for i := 0; i < 100 && u.createFile(fmt.Sprint(i)) == nil; i++ {
				u.Write(make([]byte, size))
				u.endFile()
			}
			if u.waitDurable() == nil {
				t.Error("the failure of an upload is lost")
			}
		})
	}
}

// emulatorBucketFixture empties an emulator's bucket for a new bucketFixture.
func emulatorBucketFixture(t *testing.T, b *storetest.Bucket, c commitCase) *bucketFixture {
	for _, key := range b.Keys("") {
		b.Remove(key)
	}
	return newBucketFixture(t, c, newBucketFolder(nil, folderLayout{path: b.URL("out")}).bucket, func() map[string]string {
		all := map[string]string{}
		for _, key := range b.Keys("") {
			all[key] = b.Get(key)
		}
		return all
	})
}

// A repeated commit must not fail, because the user would then run the job again and double its rows.
func TestFolderCommit_RepeatsAfterSuccessMarkIsRemoved(t *testing.T) {
	s := memoryBucketFixture(t, commitCases["append"])
	must.OK(t, s.f.ApplyCommit(t.Context(), s.list))
	must.OK(t, s.bucket.Delete(t.Context(), "out/"+SuccessFileName))
	must.OK(t, s.f.ApplyCommit(t.Context(), s.list))

	to := &pb.FileSink{Folder: t.TempDir(), IfExists: pb.IfExists_IF_EXISTS_APPEND}
	first := plannedFolder(t, "j", to)
	list := mustPlanCommit(t, first, writeAttemptFile(t, first, "a", "a"))
	must.OK(t, first.ApplyCommit(t.Context(), list))
	second := plannedFolder(t, "k", to)
	second.isResultIncomplete = true
	must.OK(t, second.ApplyCommit(t.Context(), mustPlanCommit(t, second)))
	must.OK(t, first.ApplyCommit(t.Context(), list))
	if got := dumpTree(t, to.Folder); got != "_SUCCESS-k= part-j-00000.csv=a " {
		t.Error(got)
	}
}
