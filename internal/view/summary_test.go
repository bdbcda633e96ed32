package view

import (
	"testing"
)

// Two reasons for waiting count as the same if only their durations differ.
func TestReasonsWithoutTheirTimes(t *testing.T) {
	same := [2]string{"1 of 2 workers is busy; the first in 59m26.9s", "1 of 2 workers is busy; the first in 31ms"}
	if WithoutDurations(same[0]) != WithoutDurations(same[1]) || WithoutDurations("1 of 2 workers is busy") == WithoutDurations("2 of 2 workers are busy") {
		t.Errorf("%q, %q", WithoutDurations(same[0]), WithoutDurations(same[1]))
	}
}
