package plan

import (
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/protocol"
)

// Add adds c to sum in place and returns sum, as append does. A nil argument or result stands for all zeros.
func Add(sum, c *pb.Counters) *pb.Counters {
	if c == nil {
		return sum
	}
	if sum == nil {
		sum = &pb.Counters{}
	}
	sum.RecordsIn, sum.BytesIn = sum.RecordsIn+c.RecordsIn, sum.BytesIn+c.BytesIn
	sum.RecordsOut, sum.BytesOut = sum.RecordsOut+c.RecordsOut, sum.BytesOut+c.BytesOut
	sum.RecordsSkipped, sum.RecordsRepeated = sum.RecordsSkipped+c.RecordsSkipped, sum.RecordsRepeated+c.RecordsRepeated
	sum.FilesOut += c.FilesOut
	AddCustom(sum, c.Custom)
	sum.Notes = note.Gather(sum.Notes, c.Notes...)
	if sum.RecordsIn|sum.BytesIn|sum.RecordsOut|sum.BytesOut|sum.RecordsSkipped|sum.RecordsRepeated|sum.FilesOut == 0 && len(sum.Custom)+len(sum.Notes) == 0 {
		return nil
	}
	return sum
}

// Minus returns a minus b, with the custom counters of a. It changes neither.
func Minus(a, b *pb.Counters) *pb.Counters {
	return Add(proto.CloneOf(a), &pb.Counters{
		RecordsIn: -b.GetRecordsIn(), BytesIn: -b.GetBytesIn(), RecordsOut: -b.GetRecordsOut(), BytesOut: -b.GetBytesOut(),
		RecordsSkipped: -b.GetRecordsSkipped(),
	})
}

// AddCustom adds custom counters to sum. It ignores new names once sum has protocol.MaxCounters.
func AddCustom(sum *pb.Counters, custom map[string]int64) {
	var added []string
	for name, n := range custom {
		if _, known := sum.Custom[name]; known {
			sum.Custom[name] += n
		} else {
			added = append(added, name)
		}
	}
	if sum.Custom == nil && len(added) > 0 {
		sum.Custom = map[string]int64{}
	}
	slices.Sort(added) // every replica must keep the same names
	for _, name := range added {
		protocol.AddCounter(sum.Custom, name, custom[name])
	}
}

// SlotTime is a pb.SlotTime as a value that can be added to.
type SlotTime struct{ Useful, Retried, Bisected, Raced, Refused, Idle, Link Duration }

// SlotTimeOf returns the value of a message; zero for nil.
func SlotTimeOf(m *pb.SlotTime) SlotTime {
	if m == nil {
		return SlotTime{}
	}
	return SlotTime{m.Useful.AsDuration(), m.Retried.AsDuration(), m.Bisected.AsDuration(), m.Raced.AsDuration(), m.Refused.AsDuration(), m.Idle.AsDuration(), m.Link.AsDuration()}
}

// Proto returns a new message.
func (t SlotTime) Proto() *pb.SlotTime {
	d := durationpb.New
	return &pb.SlotTime{Useful: d(t.Useful), Retried: d(t.Retried), Bisected: d(t.Bisected), Raced: d(t.Raced), Refused: d(t.Refused), Idle: d(t.Idle), Link: Limit(t.Link)}
}

// Add adds o to t.
func (t *SlotTime) Add(o SlotTime) {
	t.Useful += o.Useful
	t.Retried += o.Retried
	t.Bisected += o.Bisected
	t.Raced += o.Raced
	t.Refused += o.Refused
	t.Idle += o.Idle
	t.Link += o.Link
}
