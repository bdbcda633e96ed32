package cli

import (
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

// slotJSON is what slots have spent their time on, in seconds.
type slotJSON struct {
	Useful   float64 `json:"useful,omitempty"`
	Retried  float64 `json:"retried,omitempty"`
	Bisected float64 `json:"bisected,omitempty"`
	Raced    float64 `json:"raced,omitempty"`
	Refused  float64 `json:"refused,omitempty"`
	Idle     float64 `json:"idle,omitempty"`
}

func viewSlots(t *pb.SlotTime) *slotJSON {
	if t == nil {
		return nil
	}
	seconds := func(d *durationpb.Duration) float64 { return d.AsDuration().Seconds() }
	return &slotJSON{seconds(t.GetUseful()), seconds(t.GetRetried()), seconds(t.GetBisected()), seconds(t.GetRaced()), seconds(t.GetRefused()), seconds(t.GetIdle())}
}

// slotTimes are the same for people, but for what is nothing.
func slotTimes(t *pb.SlotTime) (said []string) {
	for _, part := range []struct {
		name string
		time *durationpb.Duration
	}{
		{"useful", t.GetUseful()}, {"retried", t.GetRetried()}, {"bisected", t.GetBisected()},
		{"raced", t.GetRaced()}, {"refused", t.GetRefused()}, {"idle", t.GetIdle()},
	} {
		if d := part.time.AsDuration(); d >= time.Millisecond {
			said = append(said, view.Duration(d)+" "+part.name)
		}
	}
	return said
}
