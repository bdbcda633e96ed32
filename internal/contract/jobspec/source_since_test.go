package jobspec

import (
	"testing"
	"time"
)

func TestParseUntil(t *testing.T) {
	zone := time.FixedZone("here", 2*60*60)
	now := time.Date(2030, 5, 6, 12, 0, 0, 0, zone)
	for text, want := range map[string]time.Time{
		"13:30":                now.Add(90 * time.Minute),
		"12:00":                now.AddDate(0, 0, 1),
		"07:00":                now.Add(19 * time.Hour),
		"2h":                   now.Add(2 * time.Hour),
		"2030-05-07":           now.Add(12 * time.Hour),
		"2030-05-06 12:01":     now.Add(time.Minute),
		"2030-05-06T12:01":     now.Add(time.Minute),
		"2030-05-06T10:01:00Z": now.Add(time.Minute),
		"2030-05-06":           {},
		"2030-05-06T11:59":     {},
		"-2h":                  {},
		"noon":                 {},
		"25:00":                {},
	} {
		got, err := ParseUntil(text, now)
		if want.IsZero() != (err != nil) || err == nil && !got.Equal(want) {
			t.Errorf("%q: got %v, %v; want %v", text, got, err, want)
		}
	}
}
