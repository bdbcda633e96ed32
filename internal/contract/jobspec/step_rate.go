package jobspec

import (
	"math"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
)

var rateUnits = map[string]time.Duration{"s": time.Second, "m": time.Minute, "min": time.Minute, "h": time.Hour}

// IntervalBetweenCalls returns the time between two calls at a rate, or 0 if the rate is nil or not valid. Valid rates
// range from one call per hour to a million per second.
func IntervalBetweenCalls(rate *pb.Rate) time.Duration {
	interval := math.Ceil(float64(rate.GetPer().AsDuration()) / rate.GetCalls())
	if rate.GetCalls() > 0 && interval >= float64(time.Microsecond) && interval <= float64(time.Hour) {
		return time.Duration(interval)
	}
	return 0
}

// parseRate parses a rate such as 100/s or 5/10s.
func parseRate(text string) (proto.Message, bool) {
	number, period, _ := strings.Cut(text, "/")
	per, err := ParseDuration(period)
	if err != nil {
		per = rateUnits[period] // a bare unit; an unknown one gives 0, which makes the rate invalid
	}

	calls, err := strconv.ParseFloat(number, 64)
	rate := &pb.Rate{Calls: calls, Per: durationpb.New(per)}
	return rate, err == nil && IntervalBetweenCalls(rate) > 0
}

// formatRate is the inverse of parseRate. It writes a period of one unit without its number, as in 100/s.
func formatRate(m proto.Message) string {
	rate := m.(*pb.Rate)
	if !rate.GetPer().IsValid() {
		return formatNumber(rate.GetCalls())
	}

	period := FormatDuration(rate.GetPer().AsDuration())
	if unit := strings.TrimPrefix(period, "1"); rateUnits[unit] > 0 {
		period = unit
	}
	return formatNumber(rate.GetCalls()) + "/" + period
}
