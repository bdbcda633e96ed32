package jobspec

import (
	"fmt"
	"testing"
)

// A job file may give max_bad as a number or as a string.
func TestParseJob_AcceptsMaxBadAsNumberOrString(t *testing.T) {
	const job = "source: {files: [a.csv]}\nstages: [{command: cat}]\nlimits: {max_bad: %s}\n"
	for input, want := range map[string]BadRecordLimit{"10": {MaxRecords: 10}, `"10"`: {MaxRecords: 10}, "1%": {MaxFraction: 0.01}, `"0.5%"`: {MaxFraction: 0.005}, "0": {}} {
		spec, err := ParseJob(fmt.Appendf(nil, job, input), "job.yaml")
		if err != nil || JobBadRecordLimit(spec) != want {
			t.Errorf("%s: got %+v, %v; want %+v", input, JobBadRecordLimit(spec), err, want)
		}
	}
}
