package sink

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// hookedFiles calls a function before each change and each listing. The function may make the operation fail.
type hookedFiles struct {
	fileSystem
	before func() error
}

func (h hookedFiles) Create(path string) (*os.File, error) {
	if err := h.before(); err != nil {
		return nil, err
	}
	return h.fileSystem.Create(path)
}

func (h hookedFiles) ReadDir(path string) ([]fs.DirEntry, error) {
	if err := h.before(); err != nil {
		return nil, err
	}
	return h.fileSystem.ReadDir(path)
}

func (h hookedFiles) Rename(from, to string) error {
	if err := h.before(); err != nil {
		return err
	}
	return h.fileSystem.Rename(from, to)
}

func (h hookedFiles) RemoveAll(path string) error {
	if err := h.before(); err != nil {
		return err
	}
	return h.fileSystem.RemoveAll(path)
}

// streamOutput is the output folder of a test stream. Epoch n writes the number n to each of two partitions.
type streamOutput struct {
	*testing.T
	path    string
	objects *mapBucket // nil if the folder is on a disk
}

// onDiskAndBucket runs a test once on a disk and once in a bucket. The test can call the function empty to get an
// empty output folder.
func onDiskAndBucket(t *testing.T, test func(empty func() *streamOutput)) {
	t.Run("disk", func(t *testing.T) {
		path := memoryTempDir(t) + "/out"
		test(func() *streamOutput {
			must.OK(t, os.RemoveAll(path))
			return &streamOutput{T: t, path: path}
		})
	})
	t.Run("bucket", func(t *testing.T) {
		test(func() *streamOutput {
			return &streamOutput{T: t, path: "s3://lake", objects: &mapBucket{objects: map[string]string{}}}
		})
	})
}

func noFault() error { return nil }

// open returns the folder as a job sees it. The function before is called ahead of each operation.
func (s *streamOutput) open(job *workpb.JobContext, before func() error) OutputFolder {
	to := NewOutputFolder(nil, job)
	switch f := to.(type) {
	case *DiskFolder:
		f.fsys = hookedFiles{f.fsys, before}
	case *bucketFolder:
		f.bucket, f.openErr = hookedBucket{s.objects, before}, nil
		f.areFilesCompatible = true // skip the folder check, which would access a real bucket
	}
	return to
}

func (s *streamOutput) writer(before func() error) OutputFolder {
	spec := &pb.JobSpec{Follow: &pb.Follow{}, Sink: &pb.Sink{Files: &pb.FileSink{Folder: s.path, PartitionBy: []string{"k"}}}}
	return s.open(&workpb.JobContext{JobId: "j", Spec: spec, Plan: &workpb.Plan{FileEncoding: &workpb.EncodeStep{Format: pb.Format_FORMAT_CSV, Header: true}, PartExtension: ".csv"}}, before)
}

func (s *streamOutput) epoch(n int) *EpochResults {
	schema := arrow.NewSchema([]arrow.Field{{Name: "k", Type: arrow.BinaryTypes.String}, {Name: "n", Type: arrow.PrimitiveTypes.Int64}}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(fmt.Sprintf(`[{"k":"b","n":%d},{"k":"a","n":%[1]d}]`, n)))
	must.OK(s.T, err)
	return &EpochResults{Records: []arrow.RecordBatch{batch}}
}

// paddedOffsets returns the committed offsets of an epoch, padded with about the given number of incompressible bytes.
func paddedOffsets(n, bytes int) []byte {
	padding := make([]byte, bytes)
	rand.Read(padding)
	return JoinOffsets([]byte(strconv.Itoa(n)), padding)
}

func epochOf(offsets []byte) int {
	head, _ := SplitOffsets(offsets)
	n, _ := strconv.Atoi(string(head))
	return n
}

// writeUpTo starts a new writer, which continues after the sink's committed offsets and commits all epochs up to the
// number last. The manifests are large enough to need several chunks.
func (s *streamOutput) writeUpTo(last int, before func() error) error {
	to := s.writer(before)
	offsets, err := to.Fence(s.Context())
	for n := epochOf(offsets) + 1; n <= last && err == nil; n++ {
		err = to.Commit(s.Context(), s.epoch(n), paddedOffsets(n, manifestChunkBytes))
	}
	return err
}

func (s *streamOutput) contents() map[string]string {
	if s.objects != nil {
		return s.objects.snapshot()
	}
	all := map[string]string{}
	paths, _ := filepath.Glob(s.path + "/*/*")
	for _, path := range paths {
		text, err := os.ReadFile(path)
		must.OK(s.T, err)
		all[strings.TrimPrefix(path, s.path+"/")] = string(text)
	}
	return all
}

// wantEpochs checks that the folder holds each epoch from first to last exactly once. Apart from these, it may
// hold only a few empty files.
func (s *streamOutput) wantEpochs(first, last int, when ...any) {
	s.Helper()
	var got, want, empty []string
	for name, text := range s.contents() {
		if text != "" {
			got = append(got, filepath.Dir(name)+filepath.Ext(name)+text)
		} else if isProgressPath(name) {
			empty = append(empty, name)
		}
	}
	for n := first; n <= last; n++ {
		want = append(want, fmt.Sprintf("k=a.csvn\n%d\n", n), fmt.Sprintf("k=b.csvn\n%d\n", n))
	}
	slices.Sort(got)
	if slices.Sort(want); !slices.Equal(got, want) || len(empty) > 4 {
		s.Fatalf("%v: got %q, want %q; the empty files are %q", when, got, want, empty)
	}
}

// atOperation returns a hook that calls do before the operation with the given index. If do fails, all later
// operations fail too.
func atOperation(at int, do func() error) func() error {
	var lock sync.Mutex
	var err error
	return func() error {
		lock.Lock()
		defer lock.Unlock()
		if at--; at == -1 {
			err = do()
		}
		return err
	}
}

func killWriter() error { return errors.New("killed") }

// The first writer dies or freezes at each of its operations in turn. Meanwhile a second writer runs, and is
// killed at one of its own operations.
func TestEpochCommit_SurvivesCrashAtEachOperation(t *testing.T) {
	longtest.Skip(t)
	onDiskAndBucket(t, func(empty func() *streamOutput) {
		for _, fate := range []func() error{killWriter, noFault} {
			for first, reached := 0, true; reached; first++ {
				for second, killed := first%4, true; killed; second += 4 { // trying every operation would take seconds
					s := empty()
					reached, killed = false, false
					err := s.writeUpTo(2, atOperation(first, func() error {
						reached, killed = true, s.writeUpTo(2, atOperation(second, killWriter)) != nil
						return fate()
					}))
					if !reached && (err != nil || first < 15) {
						s.Fatalf("an undisturbed writer made %d operations: %v", first, err)
					}
					seen, err := s.writer(noFault).LastOffsets(s.Context())
					must.OK(s.T, err)
					offsets, err := s.writer(noFault).Fence(s.Context())
					if err != nil || epochOf(seen) > epochOf(offsets) {
						s.Fatalf("%d, %d: Last gave epoch %d, and then Fence %d: %v", first, second, epochOf(seen), epochOf(offsets), err)
					}
					s.wantEpochs(1, epochOf(offsets), first, second)
				}
			}
		}
	})
}

// An old writer tries to commit while a new writer takes over. The test repeats this before each operation of the
// new writer.
func TestEpochCommit_FencesRunningWriter(t *testing.T) {
	onDiskAndBucket(t, func(empty func() *streamOutput) {
		for at, reached := 0, true; reached; at++ {
			s := empty()
			old := s.writer(noFault)
			_, err := old.Fence(s.Context())
			must.OK(s.T, err)
			reached = false
			must.OK(s.T, s.writeUpTo(2, atOperation(at, func() error {
				reached, err = true, old.Commit(s.Context(), s.epoch(1), []byte("1"))
				return nil
			})))
			if reached && at > 2 && err == nil {
				s.Errorf("the old writer could commit at operation %d", at)
			}
			must.OK(s.T, s.writeUpTo(3, noFault))
			s.wantEpochs(1, 3, at)
		}
	})
}

func TestEpochCommit_StoresOffsetsOfAnySize(t *testing.T) {
	onDiskAndBucket(t, func(empty func() *streamOutput) {
		s := empty()
		for i, size := range []int{maxManifestChunks * manifestChunkBytes * 9 / 10, 2 * streamUploadThresholdBytes, 0} {
			to, want := s.writer(noFault), paddedOffsets(i+1, size)
			_, err := to.Fence(s.Context())
			must.OK(s.T, errors.Join(err, to.Commit(s.Context(), s.epoch(i+1), want)))
			if got, err := s.writer(noFault).LastOffsets(s.Context()); err != nil || !slices.Equal(got, want) {
				s.Fatalf("offsets of %d bytes came back with %d: %v", len(want), len(got), err)
			}
		}
		s.wantEpochs(1, 3)
	})
}

func TestEpochCommit_ContinuesAfterOverwrite(t *testing.T) {
	onDiskAndBucket(t, func(empty func() *streamOutput) {
		s := empty()
		must.OK(s.T, s.writeUpTo(2, noFault))
		files := &pb.FileSink{Folder: s.path, IfExists: pb.IfExists_IF_EXISTS_OVERWRITE}
		job := &workpb.JobContext{JobId: "other", Spec: &pb.JobSpec{Sink: &pb.Sink{Files: files}}}
		marker, err := s.open(job, noFault).CreateStaging(s.Context())
		must.OK(s.T, err)
		job.Plan = &workpb.Plan{SinkMarker: marker}
		list, err := s.open(job, noFault).PlanCommit(s.Context(), nil)
		must.OK(s.T, errors.Join(err, s.open(job, noFault).ApplyCommit(s.Context(), list)))
		must.OK(s.T, s.writeUpTo(3, noFault))
		s.wantEpochs(3, 3)
	})
}

func TestEpochCommit_RefusesManifestWithForeignFiles(t *testing.T) {
	for _, name := range []string{"../part-j-1.csv", "/part-j-1.csv", "precious.csv"} {
		s := &streamOutput{T: t, path: memoryTempDir(t)}
		forger := s.writer(noFault).(*DiskFolder)
		must.OK(t, forger.announceWriter(t.Context()))
		must.OK(t, forger.writeManifest(t.Context(), &epochManifest{files: []*workpb.OutputFile{{Name: name}}}))
		if _, err := s.writer(noFault).Fence(t.Context()); !hasOutcomeClass(err, fatal) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestEpochCommit_ReusesExistingPartitionSpelling(t *testing.T) {
	s := &streamOutput{T: t, path: memoryTempDir(t)}
	must.OK(t, os.Mkdir(s.path+"/k=%61", 0o755))
	to := s.writer(noFault).(*DiskFolder)
	to.encoding.Existing = &workpb.ExistingFiles{}
	_, err := to.Fence(t.Context())
	must.OK(t, errors.Join(err, to.Commit(t.Context(), s.epoch(1), []byte("1"))))
	if there := dumpTree(t, s.path); !strings.Contains(there, "k=%61/part-") {
		t.Errorf("there are %s", there)
	}
}

func TestEpochCommit_FailsOnUnusableFileNames(t *testing.T) {
	onDiskAndBucket(t, func(empty func() *streamOutput) {
		s, says := empty(), "would have a key of"
		w := s.writer(noFault)
		switch f := w.(type) {
		case *DiskFolder:
			createFiles(s.T, s.path, "k=A/.old")
			f.fsys, says = caseInsensitiveFS{f.fsys}, "k=A and k=a would be one folder"
		case *bucketFolder:
			f.extension = strings.Repeat("x", maxKeyBytes)
		}
		_, err := w.Fence(s.Context())
		must.OK(s.T, err)
		if err := w.Commit(s.Context(), s.epoch(1), []byte("1")); !strings.Contains(fmt.Sprint(err), says) {
			s.Error(err)
		}
		if offsets, err := w.Fence(s.Context()); offsets != nil || err != nil {
			s.Errorf("the offsets are %q: %v", offsets, err)
		}
	})
}
