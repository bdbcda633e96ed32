package view

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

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

func TestSummary_GivesLowerBoundOfRepeatsAfterFailover(t *testing.T) {
	for repeated, want := range map[int64]string{
		0:  "records may have run more than once",
		96: "96 records ran more than once (a lower bound",
	} {
		job := &pb.Job{Stats: &pb.JobStats{BatchesDone: 1, SpansFailover: true, Counters: &pb.Counters{RecordsRepeated: repeated}}}
		if got := FormatSummary(&pb.Summary{Job: job}); !strings.Contains(got, want) || strings.Contains(got, "0 retries") {
			t.Errorf("got %q, want %q and no claim of 0 retries", got, want)
		}
		if row := JobTable([]*pb.Job{job}, time.Time{}).Rows[0]; !slices.Contains(row, "0+") {
			t.Errorf("the job is listed as %q, want 0+ retries", row)
		}
	}
}
