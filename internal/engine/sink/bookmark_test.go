package sink

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// incrementalFixture is a test output to which a series of incremental jobs adds words.
type incrementalFixture struct {
	*testing.T
	kind         string // folder, bucket or topic
	writesTotals bool   // each job's result has all words so far, not only the new words
	// replacesLastRun means that each job reads the words of the last run again, and replaces that run's files.
	replacesLastRun bool
	key             string
	user            string
	files           *pb.FileSink
	store           store.Store
	objects         *mapBucket
	topic           *fakeTopic
}

func newIncrementalFixture(t *testing.T, kind string) *incrementalFixture {
	kind, totals := strings.CutSuffix(kind, " of totals")
	kind, corrects := strings.CutSuffix(kind, " with corrections")
	return &incrementalFixture{
		T: t, kind: kind, writesTotals: totals, replacesLastRun: corrects, files: &pb.FileSink{Folder: memoryTempDir(t) + "/out"},
		store: store.NewMemory(), objects: &mapBucket{objects: map[string]string{}}, topic: &fakeTopic{},
	}
}

type fakeTopic struct {
	words   []string
	offsets []byte
	writer  *topicWriter
}

// topicWriter is an UnstagedTarget that fences like Kafka.
type topicWriter struct {
	flakySink
	topic *fakeTopic
	step  func()
}

func (w *topicWriter) MaxEpochRecords() int64 { return 1 }
func (w *topicWriter) ReadMarkers(context.Context) (BookmarkMarkers, error) {
	return ParseOffsetMarkers(w.topic.offsets)
}

func (w *topicWriter) Fence(context.Context) ([]byte, error) {
	w.step()
	w.topic.writer = w
	return w.topic.offsets, nil
}

func (w *topicWriter) Commit(_ context.Context, r *EpochResults, offsets []byte) error {
	if w.step(); w.topic.writer != w {
		return errors.New("fenced")
	}
	w.topic.words, w.topic.offsets = append(w.topic.words, strings.Fields(string(r.Text))...), offsets
	return nil
}

type hookedStore struct {
	store.Store
	step func()
}

func (s hookedStore) Create(ctx context.Context, name string, content io.Reader) error {
	s.step()
	defer s.step()
	return s.Store.Create(ctx, name, content)
}

// committerWithHook returns a BookmarkCommitter whose commits call step before each change that they make.
func (s *incrementalFixture) committerWithHook(step func()) BookmarkCommitter {
	return BookmarkCommitter{Store: hookedStore{s.store, step}, NewSink: func(job *workpb.JobContext) Sink {
		switch s.kind {
		case "topic":
			return &topicWriter{topic: s.topic, step: step}
		case "bucket":
			return &bucketFolder{folderLayout: newFolderLayout(nil, job), keyPrefix: "out/", bucket: hookedBucket{s.objects, func() error { step(); return nil }}}
		}
		f := NewOutputFolder(nil, job).(*DiskFolder)
		always := &interruptingFS{fileSystem: f.fsys}
		always.stop = func() { always.at++; step() }
		f.fsys = always
		return f
	}}
}

// stage runs a job over the new words in input, and returns a function that commits the job.
func (s *incrementalFixture) stage(input string) (commit func(step func()) error, _ error) {
	ctx, b, done := s.Context(), s.committerWithHook(func() {}), &workpb.Header{}
	job := &workpb.JobContext{JobId: rand.Text(), User: s.user, Spec: &pb.JobSpec{Incremental: true, Bookmark: s.key, Sink: &pb.Sink{Files: s.files}}}
	if s.kind == "topic" {
		job.Spec.Sink = &pb.Sink{Kafka: &pb.Kafka{}}
	} else if _, err := b.NewSink(job).(OutputFolder).FinishCommits(ctx); err != nil {
		return nil, err
	}
	d, err := b.OpenDraft(ctx, job)
	if err != nil {
		return nil, err
	}
	must.OK(s.T, d.ReadPart(ctx, "words", done))
	words := strings.Fields(input)[len(done.Names):]
	d.AppendToPart("words", &workpb.Header{Names: words})
	if d.ReplacesResult = s.writesTotals; s.writesTotals {
		words = append(done.Names, words...)
	}
	if s.replacesLastRun {
		words = strings.Fields(input)
		d.Run = d.Marker.Number
		d.ReplaceRuns(d.BaseCommit.GetRuns())
	}
	must.OK(s.T, d.Save(ctx))
	job.Plan = &workpb.Plan{Bookmark: d.BookmarkDraft}
	text, a := []byte(strings.Join(words, "\n")), silentAttempt()
	if to, stages := b.NewSink(job).(StagedTarget); stages {
		job.Plan.SinkMarker, err = to.CreateStaging(ctx)
		must.OK(s.T, err)
		to = b.NewSink(job).(StagedTarget)
		var files []*workpb.OutputFile
		for _, word := range words {
			files = append(files, writeAttemptFile(s.T, to, word, word))
		}
		text, err = proto.Marshal(mustPlanCommit(s.T, to, files...))
	}
	a.UpstreamInputs = []processor.UpstreamInput{{}}
	part := processor.Part{OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(text)), nil }}
	return func(step func()) error {
		return s.committerWithHook(step).NewCommitStep(job, &workpb.CommitStep{Phase: workpb.CommitPhase_COMMIT_PHASE_PLACE})(ctx, a, processor.Input{Parts: []processor.Part{part}}, nil)
	}, err
}

func (s *incrementalFixture) run(input string) error {
	commit, err := s.stage(input)
	if err != nil {
		return err
	}
	return commit(func() {})
}

func (s *incrementalFixture) wantWords(want string, when ...any) {
	s.Helper()
	words := slices.Clone(s.topic.words)
	for key, text := range s.objects.snapshot() {
		if strings.HasPrefix(key, "out/part-") {
			words = append(words, text)
		}
	}
	paths, _ := filepath.Glob(filepath.Dir(s.files.Folder) + "/*/part-*")
	for _, path := range paths {
		text, _ := os.ReadFile(path)
		words = append(words, string(text))
	}
	if slices.Sort(words); strings.Join(words, " ") != want {
		s.Fatalf("%v: the output has %q, want %s", when, words, want)
	}
}

// consume moves the committed files out of the output folder, as a downstream consumer would.
func (s *incrementalFixture) consume() {
	if paths, _ := filepath.Glob(s.files.Folder + "/part-*"); !s.writesTotals && !s.replacesLastRun {
		for _, path := range paths {
			must.OK(s.T, cmp.Or(os.MkdirAll(s.files.Folder+"2", 0o755), os.Rename(path, s.files.Folder+"2/"+filepath.Base(path))))
		}
	}
}

// pauseAtEveryStep freezes a commit before each of its steps in turn. It does so both for a bookmark's first commit and
// for a later commit. While the commit is frozen, and so looks crashed, the callback meanwhile runs. Then the
// commit resumes, and its error is passed to the callback check.
func pauseAtEveryStep(t *testing.T, prepare func(s *incrementalFixture, commit func(func()) error) (meanwhile func(), check func(error))) {
	for _, kind := range []string{"folder", "bucket", "topic", "folder of totals", "bucket of totals", "folder with corrections", "bucket with corrections"} {
		for _, earlier := range []string{"", "a"} {
			t.Run(kind+" after "+earlier, func(t *testing.T) {
				for at, steps := 1, 1; at <= steps; at++ {
					s := newIncrementalFixture(t, kind)
					if earlier != "" {
						must.OK(t, s.run(earlier))
					}
					commit, err := s.stage("a b c")
					must.OK(t, err)
					meanwhile, check := prepare(s, commit)
					var mu sync.Mutex
					steps = 0
					err = commit(func() {
						mu.Lock()
						defer mu.Unlock()
						if steps++; steps == at {
							t.Log("step", at)
							meanwhile()
						}
					})
					if steps >= at {
						check(err)
						steps++
					}
				}
			})
		}
	}
}

func TestBookmarkCommit_NextRunResolvesStoppedCommit(t *testing.T) {
	longtest.Skip(t)
	pauseAtEveryStep(t, func(s *incrementalFixture, _ func(func()) error) (func(), func(error)) {
		var staged func(func()) error
		return func() {
				s.consume()
				err := s.run("a b c d")
				must.OK(s.T, err)
				s.wantWords("a b c d", "after the crash")
				staged, err = s.stage("a b c d e")
				must.OK(s.T, err)
			}, func(error) {
				must.OK(s.T, staged(func() {}))
				s.wantWords("a b c d e", "after the zombie")
			}
	})
}

func TestBookmarkCommit_TwoAttemptsCommitOnce(t *testing.T) {
	longtest.Skip(t)
	pauseAtEveryStep(t, func(s *incrementalFixture, commit func(func()) error) (func(), func(error)) {
		return func() { must.OK(s.T, commit(func() {})) }, func(err error) {
			must.OK(s.T, cmp.Or(err, s.run("a b c d")))
			s.wantWords("a b c d")
		}
	})
}

func TestBookmarkCommit_OnlyOneOfTwoStoresSucceeds(t *testing.T) {
	longtest.Skip(t)
	pauseAtEveryStep(t, func(s *incrementalFixture, _ func(func()) error) (func(), func(error)) {
		other := *s
		other.store = store.NewMemory()
		for o, err := range s.store.List(s.Context(), "", "") {
			data, unread := store.ReadAll(s.Context(), s.store, o.Name, 0, -1)
			must.OK(s.T, cmp.Or(err, unread, other.store.Create(s.Context(), o.Name, bytes.NewReader(data))))
		}
		conflictingJob, err := other.stage("a b c")
		must.OK(s.T, err)
		return func() { _ = conflictingJob(func() {}) }, func(error) {
			if one, two := s.run("a b c d"), other.run("a b c d"); (one == nil) == (two == nil) {
				s.Fatalf("exactly one store must continue: %v; %v", one, two)
			}
			s.wantWords("a b c d")
		}
	})
}

func TestBookmarkOpen_RefusesMismatchedOutput(t *testing.T) {
	for _, c := range []struct {
		kind   *note.Kind
		key    string
		adopts bool // with --append, the output is accepted
		change func(*incrementalFixture)
	}{
		{note.BookmarkLost, "", false, func(s *incrementalFixture) { s.store = store.NewMemory() }},
		{note.BookmarkForeign, "", false, func(s *incrementalFixture) { s.user = "eve" }},
		{note.MarkerMissing, "k", false, func(s *incrementalFixture) { must.OK(t, os.RemoveAll(s.files.Folder)) }},
		{note.OutputHasBookmark, "k", true, func(s *incrementalFixture) { s.key = "" }},
		{note.OutputHasBookmark, "", true, func(s *incrementalFixture) { s.key = "k" }},
		{note.BookmarkDiffers, "", false, func(s *incrementalFixture) {
			backup := memoryTempDir(t) + "/out"
			must.OK(t, cmp.Or(os.CopyFS(backup, os.DirFS(s.files.Folder)), s.run("a b")))
			s.files.Folder = backup
		}},
		{note.OutputUnmarked, "", true, func(s *incrementalFixture) {
			f := plannedFolder(t, "ordinary", &pb.FileSink{Folder: s.files.Folder, IfExists: pb.IfExists_IF_EXISTS_OVERWRITE})
			must.OK(t, f.ApplyCommit(t.Context(), mustPlanCommit(t, f, writeAttemptFile(t, f, "x", "x"))))
		}},
	} {
		s := newIncrementalFixture(t, "folder")
		s.key = c.key
		must.OK(t, s.run("a"))
		c.change(s)
		wantCause(t, c.kind, s.run("a b"))
		s.files.IfExists = pb.IfExists_IF_EXISTS_APPEND
		if err := s.run("a b"); (err == nil) != c.adopts {
			t.Errorf("%s with --append: %v", c.kind.Name, err)
		}
		if c.kind == note.OutputHasBookmark { // two bookmarks now share the folder
			s.files.IfExists = pb.IfExists_IF_EXISTS_OVERWRITE
			wantCause(t, note.OutputShared, s.run("a b c"))
			s.key += "new"
			must.OK(t, os.RemoveAll(s.files.Folder))
		}
		for _, s.files.IfExists = range []pb.IfExists{pb.IfExists_IF_EXISTS_OVERWRITE, 0} {
			must.OK(t, s.run("a b c"))
			s.wantWords("a b c", c.kind.Name)
		}
	}
}

func TestBookmarkCommit_SeveralKeysShareFolder(t *testing.T) {
	s := newIncrementalFixture(t, "folder of totals")
	for _, input := range []string{"a", "x", "a b", "x y"} {
		s.key = input[:1]
		must.OK(t, s.run(input))
	}
	s.wantWords("a b x y")
}

func wantCause(t *testing.T, kind *note.Kind, err error) {
	t.Helper()
	if failed, is := errors.AsType[*processor.Failure](err); !is || !kind.Caused(failed.Detail) {
		t.Errorf("got %v, want %s", err, kind.Name)
	}
}

func TestBookmarkCommit_NextRunFinishesInterruptedSend(t *testing.T) {
	s := newIncrementalFixture(t, "topic")
	commit, err := s.stage("a b")
	must.OK(t, err)
	wantCause(t, note.UnfinishedSend, commit(func() {
		if len(s.topic.words) > 0 {
			s.topic.writer = nil
		}
	}))
	must.OK(t, s.run("a b c"))
	s.wantWords("a b c")
	s.store = store.NewMemory()
	wantCause(t, note.TopicBookmark, s.run("a b c"))
}

func TestBookmarkCommit_OvertakenJobCommitsNothing(t *testing.T) {
	s := newIncrementalFixture(t, "folder")
	must.OK(t, s.run("a"))
	commit, err := s.stage("a b")
	must.OK(t, cmp.Or(err, s.run("a b c")))
	wantCause(t, note.BookmarkMovedOn, ToBookmarkFailure("", commit(func() {})))
	s.wantWords("a b c")
}
