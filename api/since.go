package api

import (
	"errors"
	"fmt"
	"time"
)

// Now is the moment at which a job begins.
const Now = "now"

// ParseSince reads a moment: a time, a date, a span up to now, or now. Nothing is the zero
// time.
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

// ParseUntil reads a moment to come: a time, a span from now on, or an hour of the day such as
// 07:00, which is the next one in the zone of now. It refuses a time that is over.
func ParseUntil(text string, now time.Time) (time.Time, error) {
	for _, layout := range []string{time.RFC3339, time.DateTime, "2006-01-02 15:04", "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateOnly} {
		t, err := time.ParseInLocation(layout, text, now.Location())
		if err == nil && !t.After(now) {
			return t, fmt.Errorf("%s is over", t.Format(time.RFC3339))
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
	return now.Add(span), nil
}
