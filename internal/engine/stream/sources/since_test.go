package sources

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// A job that reads from "now" skips the existing content, but reads a file that appears later.
func TestFilesSinceNow(t *testing.T) {
	f := follow(t, t.TempDir(), nil)
	f.write("app.log", 0, "a\nb\nhal")
	f.gives("a", "b")
	at, err := f.source.Since(t.Context(), time.Now())
	if err != nil {
		t.Fatal(err)
	}
	g := follow(t, f.folder, at)
	g.write("app.log", os.O_APPEND, "f\nc\n")
	g.gives("half", "c")
	g.write("app.new", 0, "d\n")
	g.gives("d")
}

// live is a source that delivers one record, and remembers the positions that it was asked to start from.
type live struct {
	Source
	from    Positions
	started bool // the buffer counted as started before this source had announced anything
}

func (l *live) Run(ctx context.Context, _ Text, from Positions, to *Buffer) error {
	l.from, l.started = from, to.Started()
	return to.Put(ctx, Piece{Fragment: "live", To: 5, Text: []byte("live\n")})
}

// The files are read once, before the live source. A restart doesn't read files that appeared later.
func TestBackfill(t *testing.T) {
	f := follow(t, t.TempDir(), nil)
	f.write("app.1", 0, "a\nb\n")
	topic := &live{}
	b := &Backfill{Past: &Files{Source: f.source.Source, Roots: f.source.Roots, Ends: true}, Live: topic}
	at := Positions{}
	text := Text{Dialect: reader.Dialect{MaxRecord: 1 << 20}}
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

// Messages that were deleted before they were read either fail the job or are counted.
func TestKafkaGap(t *testing.T) {
	longtest.Skip(t)
	broker, err := testservers.Kafka()
	if errors.Is(err, testservers.ErrMissing) {
		t.Skipf("SKIPPED: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer broker.Close()
	client, err := kgo.NewClient(kgo.SeedBrokers(broker.Address), kgo.DefaultProduceTopic("t"))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	admin := kadm.NewClient(client)
	// Turn off retention, because the test's messages have timestamps from 1970.
	keep := map[string]*string{"retention.ms": new("-1")}
	created, err := admin.CreateTopic(t.Context(), 1, 1, keep, "t")
	if err != nil {
		t.Fatal(err)
	}
	key := fmt.Sprintf("t/0/%x", created.ID[:])
	for i := range 10 {
		m := &kgo.Record{Value: []byte{'0' + byte(i)}, Timestamp: time.Unix(int64(i)*60, 0)}
		if err := client.ProduceSync(t.Context(), m).FirstErr(); err != nil {
			t.Fatal(err)
		}
	}
	topic := &Kafka{Of: &pb.Kafka{Brokers: []string{broker.Address}, Topics: []string{"t"}}, Ends: true}
	if at, err := topic.Since(t.Context(), time.Unix(180, 0)); err != nil || at[key] != 3 {
		t.Errorf("since the third minute: %v, %v", at, err)
	}
	before := kadm.Offsets{}
	before.AddOffset("t", 0, 6, -1)
	if _, err := admin.DeleteRecords(t.Context(), before); err != nil {
		t.Fatal(err)
	}
	from, text := Positions{key: 2}, Text{Dialect: reader.Dialect{MaxRecord: 100}}
	if err := topic.Run(t.Context(), text, from, NewBuffer()); err == nil || !strings.Contains(err.Error(), "offsets 2 to 5 of t/0 were deleted") {
		t.Errorf("a gap: %v", err)
	}
	topic.SkipGaps = true
	buffer := NewBuffer()
	if err := topic.Run(t.Context(), text, from, buffer); err != nil {
		t.Fatal(err)
	}
	got := ""
	for _, p := range buffer.Take(1<<20, time.Now(), nil) {
		got += string(p.Text)
	}
	if lost := buffer.Lost(); got != "6\n7\n8\n9\n" || lost.Missed != 4 {
		t.Errorf("%q came, and %d are missing", got, lost.Missed)
	}

	newest := strings.Repeat("new\n", newestMessages)
	for range newestMessages {
		client.Produce(t.Context(), &kgo.Record{Value: []byte("new")}, nil)
	}
	if err := client.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	topic.Newest = true
	if sample, _, err := topic.Sample(t.Context()); err != nil || string(sample) != newest {
		t.Errorf("the sample of the newest messages: %q, %v", sample, err)
	}
}
