package model

import (
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// AddCounters adds c to sum in place and returns sum, as append does. A nil argument or result stands for all zeros.
func AddCounters(sum, c *pb.Counters) *pb.Counters {
	if c == nil {
		return sum
	}
	if sum == nil {
		sum = &pb.Counters{}
	}

	sum.RecordsIn += c.RecordsIn
	sum.BytesIn += c.BytesIn
	sum.RecordsOut += c.RecordsOut
	sum.BytesOut += c.BytesOut
	sum.RecordsSkipped += c.RecordsSkipped
	sum.RecordsRepeated += c.RecordsRepeated
	sum.FilesOut += c.FilesOut
	AddCustomCounters(sum, c.Custom)
	sum.Notes = note.MergeAttemptNotes(sum.Notes, c.Notes...)

	allBits := sum.RecordsIn | sum.BytesIn | sum.RecordsOut | sum.BytesOut | sum.RecordsSkipped | sum.RecordsRepeated | sum.FilesOut
	if allBits == 0 && len(sum.Custom) == 0 && len(sum.Notes) == 0 {
		return nil
	}
	return sum
}

// SubtractCounters returns the counters a minus b. It doesn't subtract custom counters, but copies them from a. It
// modifies neither argument.
func SubtractCounters(a, b *pb.Counters) *pb.Counters {
	return AddCounters(proto.CloneOf(a), &pb.Counters{
		RecordsIn: -b.GetRecordsIn(), BytesIn: -b.GetBytesIn(), RecordsOut: -b.GetRecordsOut(), BytesOut: -b.GetBytesOut(),
		RecordsSkipped: -b.GetRecordsSkipped(),
	})
}

// AddCustomCounters adds custom counters to sum. Once sum has protocol.MaxCounters different names, it ignores new
// names.
func AddCustomCounters(sum *pb.Counters, custom map[string]int64) {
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
	slices.Sort(added) // sort, so that every replica keeps the same names at the limit
	for _, name := range added {
		protocol.AddCounter(sum.Custom, name, custom[name])
	}
}

// SlotTime is a pb.SlotTime as a plain Go value, which is easier to add up.
type SlotTime struct{ Useful, Retried, Bisected, Speculated, Discarded, Idle, NetworkWait, Loading Duration }

// SlotTimeFromProto converts a message to a SlotTime. It returns the zero value for nil.
func SlotTimeFromProto(m *pb.SlotTime) SlotTime {
	if m == nil {
		return SlotTime{}
	}
	return SlotTime{
		Useful:      m.Useful.AsDuration(),
		Retried:     m.Retried.AsDuration(),
		Bisected:    m.Bisected.AsDuration(),
		Speculated:  m.Speculated.AsDuration(),
		Discarded:   m.Refused.AsDuration(),
		Idle:        m.Idle.AsDuration(),
		NetworkWait: m.Link.AsDuration(),
		Loading:     m.Loading.AsDuration(),
	}
}

// Proto converts t to a new protobuf message.
func (t SlotTime) Proto() *pb.SlotTime {
	return &pb.SlotTime{
		Useful:     durationpb.New(t.Useful),
		Retried:    durationpb.New(t.Retried),
		Bisected:   durationpb.New(t.Bisected),
		Speculated: durationpb.New(t.Speculated),
		Refused:    durationpb.New(t.Discarded),
		Idle:       durationpb.New(t.Idle),
		Link:       DurationOrNil(t.NetworkWait),
		Loading:    DurationOrNil(t.Loading),
	}
}

// Add adds o to t.
func (t *SlotTime) Add(o SlotTime) {
	t.Useful += o.Useful
	t.Retried += o.Retried
	t.Bisected += o.Bisected
	t.Speculated += o.Speculated
	t.Discarded += o.Discarded
	t.Idle += o.Idle
	t.NetworkWait += o.NetworkWait
	t.Loading += o.Loading
}
