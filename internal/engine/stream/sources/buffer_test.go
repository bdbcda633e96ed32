package sources_test

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// A record with a timestamp in the future is not delayed, and doesn't delay other records.
func TestBuffer_FutureTimestampDelaysNoRecord(t *testing.T) {
	b := sources.NewBuffer()
	for name, ahead := range map[string]time.Duration{"a": time.Hour, "b": 0, "c": time.Hour} {
		if err := b.Put(t.Context(), sources.Chunk{Fragment: name, To: 2, Text: []byte("x\n"), ProducedAt: time.Now().Add(ahead)}); err != nil {
			t.Fatal(err)
		}
	}
	if taken := b.Take(1<<20, time.Now(), nil); len(taken) != 3 {
		t.Errorf("%d of 3 pieces are taken", len(taken))
	}
}

// A caller can read a fragment up to a position, even if the waiting records of other fragments fill the buffer.
func TestBuffer_AdmitsNeededFragmentWhenFull(t *testing.T) {
	b := sources.NewBuffer()
	text := bytes.Repeat([]byte("0123456\n"), 1<<20)
	put := make(chan error, 1)
	go func() {
		var err error
		for i := range int64(20) { // put more chunks than the buffer can hold
			if from := i * int64(len(text)); err == nil {
				err = b.Put(t.Context(), sources.Chunk{Fragment: "other", From: from, To: from + int64(len(text)), Text: text})
			}
		}
		if err == nil {
			err = b.Put(t.Context(), sources.Chunk{Fragment: "wanted", To: 8, Text: text[:8]})
		}
		put <- err
	}()
	var taken []sources.Chunk
	for len(taken) == 0 {
		if taken = b.Take(1<<20, time.Now(), sources.Positions{"wanted": 8}); len(taken) == 0 {
			<-b.InputAvailable()
		}
	}
	if err := <-put; err != nil || taken[0].Fragment != "wanted" {
		t.Errorf("%s is taken, %v", taken[0].Fragment, err)
	}
}

// Take never splits a message when it stops at a position, even a message of several lines. It also handles a
// range of offsets whose messages were all deleted.
func TestBuffer_TakeNeverSplitsMessage(t *testing.T) {
	b := sources.NewBuffer()
	for _, p := range []sources.Chunk{
		{Fragment: "f", To: 3, Text: []byte("\"a\nb\"\nc\n"), MessageEnds: []sources.MessageEnd{{Bytes: 6, Position: 2}, {Bytes: 2, Position: 3}}},
		{Fragment: "deleted", To: 5, MessageEnds: []sources.MessageEnd{}},
	} {
		if err := b.Put(t.Context(), p); err != nil {
			t.Fatal(err)
		}
	}
	got := ""
	for _, until := range []sources.Positions{{"f": 2, "deleted": 3}, nil} {
		for _, p := range b.Take(1<<20, time.Now(), until) {
			got += fmt.Sprintf("%s %d-%d %q\n", p.Fragment, p.From, p.To, p.Text)
		}
	}
	if want := "f 0-2 \"\\\"a\\nb\\\"\\n\"\ndeleted 0-3 \"\"\nf 2-3 \"c\\n\"\ndeleted 3-5 \"\"\n"; got != want {
		t.Errorf("%s\nwant %s", got, want)
	}
}
