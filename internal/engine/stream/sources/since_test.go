package sources

import (
	"context"
	"maps"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// A job that reads from "now" skips the existing content, but reads a file that appears later.
func TestFileSource_SinceNowSkipsExistingContent(t *testing.T) {
	f := follow(t, t.TempDir(), nil)
	f.write("app.log", 0, "a\nb\nhal")
	f.expectRecords("a", "b")
	at, err := f.source.Since(t.Context(), time.Now())
	if err != nil {
		t.Fatal(err)
	}
	g := follow(t, f.folder, at)
	g.write("app.log", os.O_APPEND, "f\nc\n")
	g.expectRecords("half", "c")
	g.write("app.new", 0, "d\n")
	g.expectRecords("d")
}

// recordingLiveSource is a source that delivers one record, and remembers the positions that it was asked to start
// from.
type recordingLiveSource struct {
	Source
	from    Positions
	started bool // the buffer counted as started before this source had announced anything
}

func (l *recordingLiveSource) Run(ctx context.Context, _ TextFormat, from Positions, to *Buffer) error {
	l.from, l.started = from, to.AreFragmentsAnnounced()
	return to.Put(ctx, Chunk{Fragment: "live", To: 5, Text: []byte("live\n")})
}

// The files are read once, before the live source. A restart doesn't read files that appeared later.
func TestBackfill_ReadsFilesOnceBeforeLiveSource(t *testing.T) {
	f := follow(t, t.TempDir(), nil)
	f.write("app.1", 0, "a\nb\n")
	topic := &recordingLiveSource{}
	b := &Backfill{Historical: &FileSource{Spec: f.source.Spec, DataRoots: f.source.DataRoots, IsFinite: true}, Live: topic}
	at := Positions{}
	text := TextFormat{Dialect: textreader.Dialect{MaxRecordBytes: 1 << 20}}
	for _, want := range []string{"a b live", "live"} {
		buffer := NewBuffer()
		if err := b.Run(t.Context(), text, maps.Clone(at), buffer); err != nil {
			t.Fatal(err)
		}
		got := ""
		for _, p := range buffer.Take(1<<20, time.Now(), nil) {
			got += string(p.Text)
			at[p.Fragment] = p.To
		}
		if words := strings.Join(strings.Fields(got), " "); words != want {
			t.Errorf("%q came, want %q", words, want)
		}
		if topic.started {
			t.Error("the buffer has started, but the live source has not announced its fragments")
		}
		f.write("app.2", 0, "c\n")
	}
}
