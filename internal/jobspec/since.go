package jobspec

import (
	"errors"
	"fmt"
	"time"
)

// Now is the value of follow.since or follow.until that means the job's start.
const Now = "now"

// ParseSince parses a past time: a timestamp, a date, a duration before now, or "now". The
// empty string yields the zero time.
func ParseSince(text string, now time.Time) (time.Time, error) {
	switch text {
	case "":
		return time.Time{}, nil
	case Now:
		return now, nil
	}
	for _, layout := range []string{time.RFC3339, time.DateTime, time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			return t, nil
		}
	}
	span, err := ParseDuration(text)
	return now.Add(-span), err
}

// ParseUntil parses a future time: a timestamp, a date, a duration after now, or a time of day
// such as 07:00. A time of day means its next occurrence in now's time zone. A past time
// is an error.
func ParseUntil(text string, now time.Time) (time.Time, error) {
	for _, layout := range []string{time.RFC3339, time.DateTime, "2006-01-02 15:04", "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateOnly} {
		t, err := time.ParseInLocation(layout, text, now.Location())
		if err == nil && !t.After(now) {
			return t, fmt.Errorf("%s is in the past", t.Format(time.RFC3339))
		}
		if err == nil {
			return t, nil
		}
	}
	if hour, err := time.Parse("15:04", text); err == nil {
		t := time.Date(now.Year(), now.Month(), now.Day(), hour.Hour(), hour.Minute(), 0, 0, now.Location())
		if !t.After(now) {
			t = t.AddDate(0, 0, 1)
		}
		return t, nil
	}
	span, err := ParseDuration(text)
	if err != nil {
		return time.Time{}, errors.New("expected a time, such as 07:00, 2h or 2030-12-31T07:00:00Z")
	}
	if span < 0 {
		return time.Time{}, fmt.Errorf("%s is in the past", text)
	}
	return now.Add(span), nil
}
