package jobspec

import (
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
)

// ResolveSinceTime returns the time from which a job reads its input. An age is counted back from the argument `now`.
func ResolveSinceTime(since *pb.Since, now time.Time) time.Time {
	if t := since.GetTime(); t != nil {
		return t.AsTime()
	}
	return now.Add(-since.GetAge().AsDuration())
}

// parseSince parses a past time: a timestamp, a date, an age, or "now".
func parseSince(text string) (proto.Message, bool) {
	for _, layout := range []string{time.RFC3339, time.DateTime, time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			at := timestamppb.New(t)
			return &pb.Since{Start: &pb.Since_Time{Time: at}}, at.IsValid() && !t.After(time.Now())
		}
	}

	if text == "now" {
		text = "0s"
	}
	age, err := ParseDuration(text)
	return &pb.Since{Start: &pb.Since_Age{Age: durationpb.New(age)}}, err == nil && age >= 0
}

// formatSince is the inverse of parseSince. It returns "" for an invalid message.
func formatSince(m proto.Message) string {
	switch since := m.(*pb.Since); {
	case since.GetTime().IsValid():
		return since.GetTime().AsTime().Format(time.RFC3339Nano)
	case !since.GetAge().IsValid():
		return ""
	case since.GetAge().AsDuration() == 0:
		return "now"
	default:
		return FormatDuration(since.GetAge().AsDuration())
	}
}

// ParseUntil parses a future time: a timestamp, a date, a duration from now, or a time of day such as 07:00. A
// time of day means its next occurrence, in the time zone of the argument `now`. A past time is an error.
func ParseUntil(text string, now time.Time) (time.Time, error) {
	for _, layout := range []string{time.RFC3339, time.DateTime, "2006-01-02 15:04", "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateOnly} {
		t, err := time.ParseInLocation(layout, text, now.Location())
		if err != nil {
			continue
		}
		if !t.After(now) {
			return t, fmt.Errorf("%s is in the past", t.Format(time.RFC3339))
		}
		return t, nil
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
