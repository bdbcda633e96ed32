package jobspec

import (
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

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

// parseMaxBad parses a count such as 100, or a percentage such as 0.05%.
func parseMaxBad(text string) (proto.Message, bool) {
	if number, isShare := strings.CutSuffix(text, "%"); isShare {
		p, err := strconv.ParseFloat(number, 64)
		return BadPercent(p), err == nil && p <= 100 && strings.Trim(number, "0123456789.") == ""
	}
	n, err := strconv.ParseUint(text, 10, 64)
	return BadRecords(n), err == nil
}

func formatMaxBad(m proto.Message) string {
	switch limit := m.(*pb.BadRecordLimit).GetLimit().(type) {
	case *pb.BadRecordLimit_Records:
		return strconv.FormatUint(limit.Records, 10)
	case *pb.BadRecordLimit_Percent:
		return formatNumber(limit.Percent) + "%"
	}
	return ""
}

// BadRecords returns the limit of n bad records.
func BadRecords(n uint64) *pb.BadRecordLimit {
	return &pb.BadRecordLimit{Limit: &pb.BadRecordLimit_Records{Records: n}}
}

// BadPercent returns the limit of p percent of all records.
func BadPercent(p float64) *pb.BadRecordLimit {
	return &pb.BadRecordLimit{Limit: &pb.BadRecordLimit_Percent{Percent: p}}
}

// MaxBadOf returns the limit of a job that has passed Check.
func MaxBadOf(spec *pb.JobSpec) MaxBad {
	limit := spec.GetLimits().GetMaxBad()
	return MaxBad{Records: limit.GetRecords(), Share: limit.GetPercent() / 100}
}
