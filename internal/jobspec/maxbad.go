package jobspec

import (
	"fmt"
	"math"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// MaxBad limits a job's dead letters, as a count or as a fraction of all records.
type MaxBad struct {
	Records uint64
	// Share is the fraction, up to 1. If it is 0, Records applies.
	Share float64
}

// None reports whether the first bad record fails the job.
func (m MaxBad) None() bool { return m == MaxBad{} }

// Of returns how many records are allowed out of a total.
func (m MaxBad) Of(records float64) uint64 {
	if m.Share > 0 {
		const rounding = 1 + 1e-14 // as floats, 0.29 * 100 is less than 29
		return uint64(m.Share * records * rounding)
	}
	return m.Records
}

// ParseMaxBad parses a count such as 100, or a percentage such as 0.05%. The empty string
// allows no bad records.
func ParseMaxBad(s string) (MaxBad, error) {
	if s == "" {
		return MaxBad{}, nil
	}
	if number, share := strings.CutSuffix(s, "%"); share {
		if p, err := strconv.ParseFloat(number, 64); err == nil && p <= 100 && strings.Trim(number, "0123456789.") == "" {
			return MaxBad{Share: p / 100}, nil
		}
	} else if n, err := strconv.ParseUint(s, 10, 64); err == nil {
		return MaxBad{Records: n}, nil
	}
	return MaxBad{}, fmt.Errorf("%s is not %s", strconv.Quote(s), maxBadHint)
}

const maxBadHint = "a number of records such as 100, or a percentage such as 1%"

// MaxBadOf returns the limit of a job that has passed Check. By default, a job that runs a program for each
// record has no limit.
func MaxBadOf(spec *pb.JobSpec) MaxBad {
	if spec.GetLimits().GetMaxBad() == "" && HasRuns(spec, RunsPerRecord) {
		return MaxBad{Records: math.MaxInt64}
	}
	m, _ := ParseMaxBad(spec.GetLimits().GetMaxBad()) // Check has validated it
	return m
}
