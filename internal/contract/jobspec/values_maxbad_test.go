package jobspec

import (
	"fmt"
	"testing"
)

// A job file may give max_bad as a number or as a string.
func TestMaxBadOfAJobFile(t *testing.T) {
	const job = "source: {files: [a.csv]}\nstages: [{command: cat}]\nlimits: {max_bad: %s}\n"
	for input, want := range map[string]MaxBad{"10": {Records: 10}, `"10"`: {Records: 10}, "1%": {Share: 0.01}, `"0.5%"`: {Share: 0.005}, "0": {}} {
		spec, err := ParseJob(fmt.Appendf(nil, job, input), "job.yaml")
		if err != nil || MaxBadOf(spec) != want {
			t.Errorf("%s: got %+v, %v; want %+v", input, MaxBadOf(spec), err, want)
		}
	}
}
