//go:build cgo

package stream_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/engine/stream"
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

// A failure after GROUP BY leaves a state that no checkpoint may save, and each retry fails at the same record.
func TestAppendedInput_RetryDeliversDeadLettersBeforeFailingAgain(t *testing.T) {
	const query = "SELECT time_bucket(INTERVAL '1 s', ts) AS t, key, if(count(*) > 1, error('boom'), 1) AS n FROM input GROUP BY t, key"
	for _, isLarge := range []bool{false, true} {
		if isLarge {
			stream.AlwaysLarge(t)
		}
		synctest.Test(t, func(t *testing.T) {
			s := newAppendedStream(t, query)
			s.lines[25] += "not JSON\n"
			s.lines[28] += s.lines[28]
			d := s.newDriver()
			must.OK(t, d.checkpointUntil(24))
			d.crashAfterLease()
			s.sleepUntil(32)
			for range 2 {
				if err := s.newDriver().checkpointUntil(1000); err == nil || !strings.Contains(err.Error(), "boom") {
					t.Fatalf("got %v, want the query's error", err)
				}
				if got := s.deadLetterTexts(); !slices.Equal(got, []string{"not JSON"}) {
					t.Errorf("got the dead letters %q", got)
				}
			}
		})
	}
}
