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

// series is a test output to which a series of incremental jobs adds words.
type series struct {
	*testing.T
	kind   string // folder, bucket or topic
	totals bool   // each job's result has all words so far, not only the new words
	// corrects means that each job reads the words of the last run again, and replaces that run's files.
	corrects bool
	key      string
	user     string
	files    *pb.FileSink
	store    store.Store
	objects  *mapBucket
	topic    *fakeTopic
}

func newSeries(t *testing.T, kind string) *series {
	kind, totals := strings.CutSuffix(kind, " of totals")
	kind, corrects := strings.CutSuffix(kind, " with corrections")
	return &series{
		T: t, kind: kind, totals: totals, corrects: corrects, files: &pb.FileSink{Folder: inMemory(t) + "/out"},
		store: store.NewMemory(), objects: &mapBucket{objects: map[string]string{}}, topic: &fakeTopic{},
	}
}

type fakeTopic struct {
	words   []string
	offsets []byte
	writer  *topicWriter
}

// topicWriter is a Receiver that fences like Kafka.
type topicWriter struct {
	inbox
	topic *fakeTopic
	step  func()
}

func (w *topicWriter) EpochRecords() int64 { return 1 }
func (w *topicWriter) Markers(context.Context) (Markers, error) {
	return MarkersInOffsets(w.topic.offsets)
}

func (w *topicWriter) Fence(context.Context) ([]byte, error) {
	w.step()
	w.topic.writer = w
	return w.topic.offsets, nil
}

func (w *topicWriter) Commit(_ context.Context, r *Results, offsets []byte) error {
	if w.step(); w.topic.writer != w {
		return errors.New("fenced")
	}
	w.topic.words, w.topic.offsets = append(w.topic.words, strings.Fields(string(r.Text))...), offsets
	return nil
}

type steppingStore struct {
	store.Store
	step func()
}

func (s steppingStore) Create(ctx context.Context, name string, content io.Reader) error {
	s.step()
	defer s.step()
	return s.Store.Create(ctx, name, content)
}

// through returns a Bookmarks value whose commits call step before each change that they make.
func (s *series) through(step func()) Bookmarks {
	return Bookmarks{Store: steppingStore{s.store, step}, SinkOf: func(job *workpb.JobContext) Sink {
		switch s.kind {
		case "topic":
			return &topicWriter{topic: s.topic, step: step}
		case "bucket":
			return &bucketFolder{layout: layoutOf(nil, job), prefix: "out/", bucket: hooked{s.objects, func() error { step(); return nil }}}
		}
		f := In(nil, job).(*Folder)
		always := &stopping{files: f.roots}
		always.stop = func() { always.at++; step() }
		f.roots = always
		return f
	}}
}

// stage runs a job over the new words in input, and returns a function that commits the job.
func (s *series) stage(input string) (commit func(step func()) error, _ error) {
	ctx, b, done := s.Context(), s.through(func() {}), &workpb.Header{}
	job := &workpb.JobContext{JobId: rand.Text(), User: s.user, Spec: &pb.JobSpec{Incremental: true, Bookmark: s.key, Sink: &pb.Sink{Files: s.files}}}
	if s.kind == "topic" {
		job.Spec.Sink = &pb.Sink{Kafka: &pb.Kafka{}}
	} else if _, err := b.SinkOf(job).(FileTarget).FinishCommits(ctx); err != nil {
		return nil, err
	}
	d, err := b.Open(ctx, job)
	if err != nil {
		return nil, err
	}
	must.OK(s.T, d.Read(ctx, "words", done))
	words := strings.Fields(input)[len(done.Names):]
	d.Add("words", &workpb.Header{Names: words})
	if d.ReplacesResult = s.totals; s.totals {
		words = append(done.Names, words...)
	}
	if s.corrects {
		words = strings.Fields(input)
		d.Run = d.Marker.Number
		d.ReplaceRuns(d.Head.GetRuns())
	}
	must.OK(s.T, d.Save(ctx))
	job.Plan = &workpb.Plan{Bookmark: d.BookmarkDraft}
	text, a := []byte(strings.Join(words, "\n")), unwatched()
	if to, stages := b.SinkOf(job).(Target); stages {
		job.Plan.SinkMarker, err = to.Mark(ctx)
		must.OK(s.T, err)
		to = b.SinkOf(job).(Target)
		var files []*workpb.OutputFile
		for _, word := range words {
			files = append(files, written(s.T, to, word, word))
		}
		text, err = proto.Marshal(listed(s.T, to, files...))
	}
	a.Reads = []processor.Read{{}}
	part := processor.Part{Open: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(text)), nil }}
	return func(step func()) error {
		return s.through(step).Step(job, &workpb.CommitStep{Phase: workpb.CommitPhase_COMMIT_PHASE_PLACE})(ctx, a, processor.Input{Parts: []processor.Part{part}}, nil)
	}, err
}

func (s *series) run(input string) error {
	commit, err := s.stage(input)
	if err != nil {
		return err
	}
	return commit(func() {})
}

func (s *series) want(want string, when ...any) {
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
func (s *series) consume() {
	if paths, _ := filepath.Glob(s.files.Folder + "/part-*"); !s.totals && !s.corrects {
		for _, path := range paths {
			must.OK(s.T, cmp.Or(os.MkdirAll(s.files.Folder+"2", 0o755), os.Rename(path, s.files.Folder+"2/"+filepath.Base(path))))
		}
	}
}

// atEveryStep freezes a commit before each of its steps in turn. It does so both for a bookmark's first commit and
// for a later commit. While the commit is frozen, and so looks crashed, the callback meanwhile runs. Then the
// commit resumes, and its error is passed to the callback check.
func atEveryStep(t *testing.T, prepare func(s *series, commit func(func()) error) (meanwhile func(), check func(error))) {
	for _, kind := range []string{"folder", "bucket", "topic", "folder of totals", "bucket of totals", "folder with corrections", "bucket with corrections"} {
		for _, earlier := range []string{"", "a"} {
			t.Run(kind+" after "+earlier, func(t *testing.T) {
				for at, steps := 1, 1; at <= steps; at++ {
					s := newSeries(t, kind)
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

func TestTheNextRunSettlesAStoppedCommit(t *testing.T) {
	longtest.Skip(t)
	atEveryStep(t, func(s *series, _ func(func()) error) (func(), func(error)) {
		var staged func(func()) error
		return func() {
				s.consume()
				err := s.run("a b c d")
				must.OK(s.T, err)
				s.want("a b c d", "after the crash")
				staged, err = s.stage("a b c d e")
				must.OK(s.T, err)
			}, func(error) {
				must.OK(s.T, staged(func() {}))
				s.want("a b c d e", "after the zombie")
			}
	})
}

func TestTwoAttemptsCommitOnce(t *testing.T) {
	longtest.Skip(t)
	atEveryStep(t, func(s *series, commit func(func()) error) (func(), func(error)) {
		return func() { must.OK(s.T, commit(func() {})) }, func(err error) {
			must.OK(s.T, cmp.Or(err, s.run("a b c d")))
			s.want("a b c d")
		}
	})
}

func TestOneOfTwoStoresCommits(t *testing.T) {
	longtest.Skip(t)
	atEveryStep(t, func(s *series, _ func(func()) error) (func(), func(error)) {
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
			s.want("a b c d")
		}
	})
}

func TestRefusedOutputs(t *testing.T) {
	for _, c := range []struct {
		kind   *note.Kind
		key    string
		adopts bool // with --append, the output is accepted
		change func(*series)
	}{
		{note.BookmarkLost, "", false, func(s *series) { s.store = store.NewMemory() }},
		{note.BookmarkForeign, "", false, func(s *series) { s.user = "eve" }},
		{note.MarkerMissing, "k", false, func(s *series) { must.OK(t, os.RemoveAll(s.files.Folder)) }},
		{note.OutputHasBookmark, "k", true, func(s *series) { s.key = "" }},
		{note.OutputHasBookmark, "", true, func(s *series) { s.key = "k" }},
		{note.BookmarkDiffers, "", false, func(s *series) {
			backup := inMemory(t) + "/out"
			must.OK(t, cmp.Or(os.CopyFS(backup, os.DirFS(s.files.Folder)), s.run("a b")))
			s.files.Folder = backup
		}},
		{note.OutputUnmarked, "", true, func(s *series) {
			f := planned(t, "ordinary", &pb.FileSink{Folder: s.files.Folder, IfExists: pb.IfExists_IF_EXISTS_OVERWRITE})
			must.OK(t, f.Place(t.Context(), listed(t, f, written(t, f, "x", "x"))))
		}},
	} {
		s := newSeries(t, "folder")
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
			s.want("a b c", c.kind.Name)
		}
	}
}

func TestKeysShareAFolder(t *testing.T) {
	s := newSeries(t, "folder of totals")
	for _, input := range []string{"a", "x", "a b", "x y"} {
		s.key = input[:1]
		must.OK(t, s.run(input))
	}
	s.want("a b x y")
}

func wantCause(t *testing.T, kind *note.Kind, err error) {
	t.Helper()
	if failed, is := errors.AsType[*processor.Failure](err); !is || !kind.Caused(failed.Detail) {
		t.Errorf("got %v, want %s", err, kind.Name)
	}
}

func TestAnInterruptedSendSaysThatTheNextRunFinishesIt(t *testing.T) {
	s := newSeries(t, "topic")
	commit, err := s.stage("a b")
	must.OK(t, err)
	wantCause(t, note.UnfinishedSend, commit(func() {
		if len(s.topic.words) > 0 {
			s.topic.writer = nil
		}
	}))
	must.OK(t, s.run("a b c"))
	s.want("a b c")
	s.store = store.NewMemory()
	wantCause(t, note.TopicBookmark, s.run("a b c"))
}

func TestAnOvertakenJobCommitsNothing(t *testing.T) {
	s := newSeries(t, "folder")
	must.OK(t, s.run("a"))
	commit, err := s.stage("a b")
	must.OK(t, cmp.Or(err, s.run("a b c")))
	wantCause(t, note.BookmarkMovedOn, BookmarkFailure("", commit(func() {})))
	s.want("a b c")
}
