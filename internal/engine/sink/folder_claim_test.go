package sink

import (
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// delayedFS calls a function before each operation that looks at or changes a folder's entries.
type delayedFS struct {
	fileSystem
	delay func()
}

func (d delayedFS) Lstat(p string) (fs.FileInfo, error) { d.delay(); return d.fileSystem.Lstat(p) }
func (d delayedFS) ReadDir(p string) ([]fs.DirEntry, error) {
	d.delay()
	return d.fileSystem.ReadDir(p)
}
func (d delayedFS) Create(p string) (*os.File, error) { d.delay(); return d.fileSystem.Create(p) }
func (d delayedFS) Mkdir(p string) error              { d.delay(); return d.fileSystem.Mkdir(p) }
func (d delayedFS) Rename(from, to string) error      { d.delay(); return d.fileSystem.Rename(from, to) }
func (d delayedFS) Remove(p string) error             { d.delay(); return d.fileSystem.Remove(p) }
func (d delayedFS) RemoveAll(p string) error          { d.delay(); return d.fileSystem.RemoveAll(p) }

// racingJob writes a file that contains its ID to each of its targets, which are partitions or file names.
type racingJob struct {
	id      string
	mode    writeMode
	targets []string
	isNamed bool
	err     error
}

// racingFolder is the folder that racing jobs write to.
type racingFolder struct {
	// open returns a job's view of the folder, which calls delay before each operation.
	open func(job, marker string, to *pb.FileSink, delay func()) StagedTarget
	// contents returns the files as NAME=CONTENT.
	contents func() []string
}

var racingFolders = map[string]func(t *testing.T, old ...string) racingFolder{
	"disk": func(t *testing.T, old ...string) racingFolder {
		dir := memoryTempDir(t)
		createFiles(t, dir, old...)
		open := func(job, marker string, to *pb.FileSink, delay func()) StagedTarget {
			to.Folder = dir
			f := folderWithMarker(job, marker, to)
			f.fsys = delayedFS{f.fsys, delay}
			return f
		}
		return racingFolder{open, func() []string { return strings.Fields(dumpTree(t, dir)) }}
	},
	"bucket": func(_ *testing.T, old ...string) racingFolder {
		m := &mapBucket{objects: map[string]string{}}
		for _, name := range old {
			m.objects[name] = name
		}
		open := func(job, marker string, to *pb.FileSink, delay func()) StagedTarget {
			to.Folder = "lake"
			return &bucketFolder{folderLayout: folderWithMarker(job, marker, to).folderLayout, bucket: hookedBucket{m, func() error { delay(); return nil }}}
		}
		return racingFolder{open, func() (all []string) {
			for key, text := range m.snapshot() {
				all = append(all, key+"="+text)
			}
			return all
		}}
	},
}

// race stages the files of all jobs, and then commits them at once. Each operation takes a random time on the fake
// clock, and now and then a job freezes for as long as several commits take. It returns the folder's rows as
// TARGET:JOB.
func race(t *testing.T, folder racingFolder, random *rand.Rand, jobs []*racingJob) (rows []string) {
	var mu sync.Mutex
	delay := func() {
		mu.Lock()
		pause := time.Duration(random.IntN(1000)) * time.Microsecond
		if random.IntN(40) == 0 {
			pause *= 200
		}
		mu.Unlock()
		time.Sleep(pause)
	}

	var commits []func()
	for _, j := range jobs {
		to := &pb.FileSink{IfExists: pb.IfExists(j.mode), PartitionBy: []string{"k"}}
		if j.isNamed {
			to = &pb.FileSink{IfExists: pb.IfExists(j.mode), Name: "{name}"}
		}
		marker := must.Get(folder.open(j.id, "", to, func() {}).CreateStaging(t.Context()))
		var files []*workpb.OutputFile
		if staged := folder.open(j.id, marker, to, func() {}); j.isNamed {
			for _, name := range j.targets {
				files = append(files, writeAttemptFile(t, staged, name, j.id))
			}
		} else {
			files = partitionFiles(t, staged, j.id, j.targets...)
		}

		f := folder.open(j.id, marker, to, delay)
		commits = append(commits, func() {
			var list *workpb.CommitList
			if list, j.err = f.PlanCommit(t.Context(), files); j.err == nil {
				j.err = f.ApplyCommit(t.Context(), list)
			}
			if err := f.Discard(t.Context()); err != nil {
				t.Errorf("the cleanup of %s: %v", j.id, err)
			}
		})
	}
	var running sync.WaitGroup
	for _, commit := range commits {
		running.Go(commit)
	}
	running.Wait()

	for _, file := range folder.contents() {
		i := strings.LastIndex(file, "=")
		switch {
		case strings.HasPrefix(file, stagingPrefix):
			t.Errorf("%s is left behind", file)
		case strings.HasPrefix(file, SuccessFileName), strings.HasSuffix(file, "/"):
		case strings.HasSuffix(file, "/old"):
			rows = append(rows, file[:len("k=1")]+":old")
		default:
			target, _, _ := strings.Cut(file[:i], "/")
			rows = append(rows, target+":"+path.Base(file[i+1:]))
		}
	}
	return slices.Sorted(slices.Values(rows))
}

// equalsSerialOrder reports whether running the jobs one after the other, in any order, turns before into after.
func equalsSerialOrder(before, after []string, jobs []*racingJob) bool {
	if len(jobs) == 0 {
		return slices.Equal(slices.Sorted(slices.Values(before)), after)
	}
	for i, j := range jobs {
		isTarget := func(row string) bool { return slices.Contains(j.targets, strings.Split(row, ":")[0]) }
		if j.isNamed && j.mode == modeAppend && slices.ContainsFunc(before, isTarget) {
			continue // the job would have been refused
		}
		rows := slices.DeleteFunc(slices.Clone(before), func(row string) bool {
			return j.mode == modeOverwrite || j.mode == modeOverwritePartitions && isTarget(row)
		})
		for _, target := range j.targets {
			rows = append(rows, target+":"+j.id)
		}
		if equalsSerialOrder(rows, after, slices.Delete(slices.Clone(jobs), i, i+1)) {
			return true
		}
	}
	return false
}

func TestConcurrentCommits_EqualSerialOrder(t *testing.T) {
	mixes := map[string]struct {
		modes      []writeMode
		isNamed    bool
		allSucceed bool
	}{
		"partitions":             {modes: []writeMode{modeOverwritePartitions}, allSucceed: true},
		"partitions and appends": {modes: []writeMode{modeOverwritePartitions, modeAppend}, allSucceed: true},
		"appends":                {modes: []writeMode{modeAppend}, allSucceed: true},
		"all modes":              {modes: []writeMode{modeOverwritePartitions, modeAppend, modeOverwrite}},
		"named files":            {modes: []writeMode{modeAppend, modeAppend, modeOverwrite}, isNamed: true},
	}
	for _, store := range slices.Sorted(maps.Keys(racingFolders)) {
		for name, mix := range mixes {
			t.Run(store+"/"+name, func(t *testing.T) {
				for seed := range uint64(longtest.Size(20, 200)) {
					synctest.Test(t, func(t *testing.T) {
						random := rand.New(rand.NewPCG(seed, 0))
						var jobs []*racingJob
						for i := range 2 + random.IntN(2) {
							targets := slices.Delete([]string{"k=1", "k=2", "k=3", "k=4"}, i, i+random.IntN(3))
							// The IDs differ in length, because a commit recognizes its named files by their sizes.
							jobs = append(jobs, &racingJob{id: strings.Repeat("j", i+1), mode: mix.modes[random.IntN(len(mix.modes))], targets: targets, isNamed: mix.isNamed})
						}
						old, before := []string{"k=2/old", "k=9/old"}, []string{"k=2:old", "k=9:old"}
						if mix.isNamed {
							old, before = old[1:], before[1:]
						}

						after := race(t, racingFolders[store](t, old...), random, jobs)
						for _, j := range jobs {
							if j.err != nil && strings.Contains(j.err.Error(), "prepare the commit") {
								t.Errorf("seed %d: job %s fails with the raw error %v", seed, j.id, j.err)
							}
						}
						succeeded := slices.DeleteFunc(slices.Clone(jobs), func(j *racingJob) bool { return j.err != nil })
						if len(succeeded) == 0 || mix.allSucceed && len(succeeded) < len(jobs) || !equalsSerialOrder(before, after, succeeded) {
							for _, j := range jobs {
								t.Logf("%s, %v of %v: %v", j.id, pb.IfExists(j.mode), j.targets, j.err)
							}
							t.Fatalf("seed %d: the folder has %v", seed, after)
						}
					})
				}
			})
		}
	}
}

func TestFinishCommits_PausedJobSucceedsAfterItsFilesWereReplaced(t *testing.T) {
	forEachRacingFolder(t, func(t *testing.T, newFolder func(*testing.T, ...string) racingFolder) {
		folder := newFolder(t)
		open := func(job, marker string, delay func()) OutputFolder {
			to := &pb.FileSink{IfExists: pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS, PartitionBy: []string{"k"}}
			return folder.open(job, marker, to, delay).(OutputFolder)
		}
		commit := func(job string, delay func()) error {
			marker := must.Get(open(job, "", func() {}).CreateStaging(t.Context()))
			staged := open(job, marker, func() {})
			return open(job, marker, delay).ApplyCommit(t.Context(), mustPlanCommit(t, staged, partitionFiles(t, staged, job, "k=1")...))
		}

		resume, result := make(chan struct{}), make(chan error, 1)
		go func() {
			result <- commit("j", func() {
				if strings.Contains(strings.Join(folder.contents(), " "), "k=1/part-j") {
					<-resume
				}
			})
		}()
		synctest.Wait()

		planned := open("k", "", func() {})
		planned.EndHandover(t.Context(), must.Get(planned.FinishCommits(t.Context())))
		must.Do(commit("k", func() {}))
		close(resume)
		err := <-result
		files := slices.Sorted(slices.Values(folder.contents()))
		if err != nil || len(files) != 2 || !strings.HasPrefix(files[1], "k=1/part-k") {
			t.Errorf("the paused job returns %v, and the folder has %v", err, files)
		}
	})
}

func TestCheck_AcceptsFolderThatAnotherJobJustCreated(t *testing.T) {
	f := folderWithMarker("j", "m", &pb.FileSink{Folder: t.TempDir() + "/out"})
	f.fsys = delayedFS{f.fsys, func() { must.OK(t, os.MkdirAll(f.path, 0o755)) }}
	must.OK(t, f.Check(t.Context()))
}

func TestCheck_RefusesBrokenLink(t *testing.T) {
	f := folderWithMarker("j", "m", &pb.FileSink{Folder: t.TempDir() + "/out"})
	must.OK(t, os.Symlink("nowhere", f.path))
	if err := f.Check(t.Context()); err == nil || !strings.Contains(err.Error(), "is a broken link") {
		t.Errorf("got %v", err)
	}
}
