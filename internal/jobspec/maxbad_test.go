package jobspec

import (
	"fmt"
	"strings"
	"testing"
)

var maxBads = map[string]MaxBad{
	"": {}, "0": {}, "100": {Records: 100}, "1%": {Share: 0.01}, "0.05%": {Share: 0.0005}, ".5%": {Share: 0.005}, "100%": {Share: 1}, "0%": {},
}

func TestParseMaxBad(t *testing.T) {
	for input, want := range maxBads {
		if got, err := ParseMaxBad(input); err != nil || got != want || got.None() != (want == MaxBad{}) {
			t.Errorf("%q: got %+v, %v; want %+v", input, got, err, want)
		}
	}
	for _, input := range []string{"-1", "1.5", "many", "101%", "-1%", "%", "1 %", "NaN%", "inf%", "0x10%", "1e1%", "18446744073709551616"} {
		if got, err := ParseMaxBad(input); err == nil || !strings.Contains(err.Error(), "1%") {
			t.Errorf("%q: got %+v, %v; want an error with an example", input, got, err)
		}
	}
}

// A job file may give a number or a string.
func TestMaxBadOfAJobFile(t *testing.T) {
	const job = "source: {files: [a.csv]}\nstages: [{command: cat}]\nlimits: {max_bad: %s}\n"
	for input, want := range map[string]MaxBad{"10": {Records: 10}, `"10"`: {Records: 10}, "1%": {Share: 0.01}, `"0.5%"`: {Share: 0.005}, "0": {}} {
		spec, err := ParseJob(fmt.Appendf(nil, job, input), "job.yaml")
		if err != nil || MaxBadOf(spec) != want {
			t.Errorf("%s: got %+v, %v; want %+v", input, MaxBadOf(spec), err, want)
		}
	}
}
