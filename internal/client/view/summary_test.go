package view

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Two reasons for waiting count as the same if only their durations differ.
func TestStripDurations(t *testing.T) {
	same := [2]string{"1 of 2 workers is busy; the first in 59m26.9s", "1 of 2 workers is busy; the first in 31ms"}
	if StripDurations(same[0]) != StripDurations(same[1]) || StripDurations("1 of 2 workers is busy") == StripDurations("2 of 2 workers are busy") {
		t.Errorf("%q, %q", StripDurations(same[0]), StripDurations(same[1]))
	}
}

func TestSummary_LimitsExamplesPerError(t *testing.T) {
	stats := &pb.JobStats{Counters: &pb.Counters{RecordsSkipped: 52}}
	for i := range 19 {
		stats.Skipped = append(stats.Skipped, &pb.BadRecord{Reason: fmt.Sprintf("ValueError: '%d' is odd", i)})
	}
	stats.Skipped = append(stats.Skipped, &pb.BadRecord{Reason: "KeyError"})
	var b strings.Builder
	WriteDeadLetterSummary(&b, stats, "")
	if got := b.String(); strings.Count(got, "ValueError") != maxExamplesPerError || !strings.Contains(got, "KeyError") || !strings.Contains(got, "and 46 more") {
		t.Errorf("got the summary:\n%s", got)
	}
}
