//go:build cgo

package stream_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

// Version 0.1 had no log of dead letters, and only counted them in the committed offsets.
func TestAppendedInput_ReportsDeadLettersThatEarlierVersionLost(t *testing.T) {
	forEachQuery(t, "crash", func(t *testing.T, kind string, s *appendedStream) {
		must.OK(t, s.newDriver().checkpointUntil(24))
		s.sleepUntil(32)
		s.newDriver().crashAfterLease()
		var offsets struct{ Head json.RawMessage }
		must.OK(t, json.Unmarshal(s.to.offsets, &offsets))
		head := append([]byte(`{"UnsavedDeadLetters":2,`), offsets.Head[1:]...)
		s.to.offsets = fmt.Appendf(nil, `{"Sum":%d,"Head":%s}`, crc32.ChecksumIEEE(head), head)

		s.newDriver().crashAfterLease()
		s.finish()
		want := 2
		if kind == "windows" { // the replay would find the records themselves
			want = 0
		}
		if len(s.deadLetters) != want {
			t.Errorf("got %d dead letters, want %d", len(s.deadLetters), want)
		}
	})
}

func TestAppendedInput_SourceFailureKeepsDeadLettersOfCommittedResults(t *testing.T) {
	forEachQuery(t, "damaged input", func(t *testing.T, _ string, s *appendedStream) {
		s.lines[29] = "not JSON\n"
		s.damagedAt = 31 * time.Second
		d := s.newDriver()
		if err := d.checkpointUntil(1000); !errors.Is(err, errDamagedInput) {
			t.Fatalf("got %v, want the source's error", err)
		}
		if got := s.deadLetterTexts(); !slices.Equal(got, []string{"not JSON"}) {
			t.Errorf("got the dead letters %q", got)
		}
	})
}
