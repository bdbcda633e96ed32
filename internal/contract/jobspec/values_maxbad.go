package jobspec

import (
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// BadRecordLimit limits a job's dead letters, as a count or as a fraction of all records.
type BadRecordLimit struct {
	MaxRecords uint64
	// MaxFraction is the allowed fraction of bad records, up to 1. If it is 0, MaxRecords applies instead.
	MaxFraction float64
}

// AllowsNone reports whether no bad records are allowed, so that the first one fails the job.
func (l BadRecordLimit) AllowsNone() bool { return l == BadRecordLimit{} }

// AllowedCount returns how many bad records are allowed, given the total number of records.
func (l BadRecordLimit) AllowedCount(totalRecords float64) uint64 {
	if l.MaxFraction > 0 {
		const rounding = 1 + 1e-14 // corrects float errors: 0.29 * 100 is slightly less than 29
		return uint64(l.MaxFraction * totalRecords * rounding)
	}
	return l.MaxRecords
}

// parseMaxBad parses a count such as 100, or a percentage such as 0.05%.
func parseMaxBad(text string) (proto.Message, bool) {
	if number, isPercentage := strings.CutSuffix(text, "%"); isPercentage {
		p, err := strconv.ParseFloat(number, 64)
		isPlainDecimal := strings.Trim(number, "0123456789.") == "" // ParseFloat also accepts signs, exponents and NaN
		return NewBadRecordPercentLimit(p), err == nil && p <= 100 && isPlainDecimal
	}
	n, err := strconv.ParseUint(text, 10, 64)
	return NewBadRecordCountLimit(n), err == nil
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

// NewBadRecordCountLimit returns a limit that allows n bad records.
func NewBadRecordCountLimit(n uint64) *pb.BadRecordLimit {
	return &pb.BadRecordLimit{Limit: &pb.BadRecordLimit_Records{Records: n}}
}

// NewBadRecordPercentLimit returns a limit that allows p percent of all records to be bad.
func NewBadRecordPercentLimit(p float64) *pb.BadRecordLimit {
	return &pb.BadRecordLimit{Limit: &pb.BadRecordLimit_Percent{Percent: p}}
}

// JobBadRecordLimit returns a job's limit on bad records. The job must have passed Check.
func JobBadRecordLimit(spec *pb.JobSpec) BadRecordLimit {
	limit := spec.GetLimits().GetMaxBad()
	return BadRecordLimit{MaxRecords: limit.GetRecords(), MaxFraction: limit.GetPercent() / 100}
}
