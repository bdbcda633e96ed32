package api

import (
	"fmt"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// MaxBad is how many records a job may set aside: a number, or a share of all.
type MaxBad struct {
	Records uint64
	// Share of all records, up to 1; Records counts when it is 0.
	Share float64
}

// None says that the first bad record ends the job.
func (m MaxBad) None() bool { return m == MaxBad{} }

// ParseMaxBad reads a number of records, or a share of them such as 1% or 0.05%. It is
// what a job file and the command line take; empty is none.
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
	return MaxBad{}, fmt.Errorf("%s is not %s", strconv.Quote(s), meantMaxBad)
}

// meantMaxBad says what a number of bad records looks like.
const meantMaxBad = "a number of records such as 100, or a percentage such as 1%"

// MaxBadOf is what a job that was checked says of its bad records.
func MaxBadOf(spec *pb.JobSpec) MaxBad {
	m, _ := ParseMaxBad(spec.GetLimits().GetMaxBad()) // which Check has looked at
	return m
}
