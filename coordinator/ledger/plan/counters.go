package plan

import (
	"maps"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Plus returns the sum of two counters. Nil means all zeros, also in the result.
func Plus(a, b *pb.Counters) *pb.Counters {
	c := &pb.Counters{
		RecordsIn: a.GetRecordsIn() + b.GetRecordsIn(), BytesIn: a.GetBytesIn() + b.GetBytesIn(),
		RecordsOut: a.GetRecordsOut() + b.GetRecordsOut(), BytesOut: a.GetBytesOut() + b.GetBytesOut(),
		RecordsSkipped: a.GetRecordsSkipped() + b.GetRecordsSkipped(), Custom: AddCounts(a.GetCustom(), b.GetCustom()),
	}
	if c.RecordsIn|c.BytesIn|c.RecordsOut|c.BytesOut|c.RecordsSkipped == 0 && len(c.Custom) == 0 {
		return nil
	}
	return c
}

// Minus returns a minus b, with the custom counters of a.
func Minus(a, b *pb.Counters) *pb.Counters {
	return Plus(a, &pb.Counters{
		RecordsIn: -b.GetRecordsIn(), BytesIn: -b.GetBytesIn(), RecordsOut: -b.GetRecordsOut(), BytesOut: -b.GetBytesOut(),
		RecordsSkipped: -b.GetRecordsSkipped(),
	})
}

// AddCounts returns the sum of two sets of custom counters. It changes neither.
func AddCounts(a, b map[string]int64) map[string]int64 {
	if len(b) == 0 {
		return a
	}
	sum := maps.Clone(b)
	for name, n := range a {
		sum[name] += n
	}
	return sum
}

// SlotTime is a pb.SlotTime as a value that can be added to.
type SlotTime struct{ Useful, Retried, Bisected, Raced, Refused, Idle Duration }

// SlotTimeOf returns the value of a message; zero for nil.
func SlotTimeOf(m *pb.SlotTime) SlotTime {
	if m == nil {
		return SlotTime{}
	}
	return SlotTime{m.Useful.AsDuration(), m.Retried.AsDuration(), m.Bisected.AsDuration(), m.Raced.AsDuration(), m.Refused.AsDuration(), m.Idle.AsDuration()}
}

// Proto returns a new message.
func (t SlotTime) Proto() *pb.SlotTime {
	d := durationpb.New
	return &pb.SlotTime{Useful: d(t.Useful), Retried: d(t.Retried), Bisected: d(t.Bisected), Raced: d(t.Raced), Refused: d(t.Refused), Idle: d(t.Idle)}
}

// Add adds o to t.
func (t *SlotTime) Add(o SlotTime) {
	t.Useful += o.Useful
	t.Retried += o.Retried
	t.Bisected += o.Bisected
	t.Raced += o.Raced
	t.Refused += o.Refused
	t.Idle += o.Idle
}
