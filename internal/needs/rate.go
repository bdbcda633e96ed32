package needs

import (
	"math"
	"strconv"
	"strings"
	"time"
)

var rateUnits = map[string]time.Duration{"s": time.Second, "m": time.Minute, "min": time.Minute, "h": time.Hour}

// RateHint describes the rates that Interval accepts.
const RateHint = "give calls per second, minute or hour, such as 100/s or 3000/m, from 1/h to 1000000/s"

// Interval returns the time between two calls at a rate such as 100/s, or 0 if the text is not a rate.
func Interval(rate string) time.Duration {
	number, unit, _ := strings.Cut(rate, "/")
	calls, err := strconv.ParseFloat(number, 64)
	interval := math.Ceil(float64(rateUnits[unit]) / calls)
	if err == nil && interval >= float64(time.Microsecond) && interval <= float64(time.Hour) {
		return time.Duration(interval)
	}
	return 0
}
