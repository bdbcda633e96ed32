package protocol

import (
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// The limits on a worker's report about a batch. The texts come from programs, file names and
// records, so they can be anything. The worker clips them, because an oversized or non-UTF-8
// message would break its session on every retry. The coordinator clips them again, because it
// stores them.
const (
	MaxFailureBytes       = 16 << 10
	MaxDetailBytes        = 8 << 10
	MaxArgumentBytes      = 64 << 10
	MaxBadRecords         = 20
	MaxBadRecordBytes     = 200
	MaxReasonBytes        = 1 << 10
	MaxCounters           = 100
	MaxCounterNameBytes   = 100
	MaxProgressBytes      = 400
	maxCauses             = 2
	maxNoteBytes          = 4 << 10
	maxSightingBytes      = 64 << 10 // a sighting lists each column that a query reads
	maxSignalBytes        = 64
	maxBadRecordFileBytes = jobspec.MaxPathBytes
)

// AddCounter adds to a custom counter. It ignores new names once there are MaxCounters.
func AddCounter(custom map[string]int64, name string, n int64) {
	if _, known := custom[name]; known || len(custom) < MaxCounters {
		custom[name] += n
	}
}

// Clip truncates text to at most maxBytes bytes of valid UTF-8.
func Clip(text string, maxBytes int) string {
	text = strings.ToValidUTF8(text, "\uFFFD")
	if len(text) <= maxBytes {
		return text
	}
	for maxBytes > 0 && !utf8.RuneStart(text[maxBytes]) {
		maxBytes--
	}
	return strings.Clone(text[:maxBytes]) // copy, because a substring would keep the whole text in memory
}

// ClipFailure returns a copy of f that is within the limits, or nil for nil.
func ClipFailure(f *pb.Failure) *pb.Failure {
	if f == nil {
		return nil
	}
	clipped := &pb.Failure{
		Message: Clip(f.GetMessage(), MaxFailureBytes), ExitStatus: f.GetExitStatus(),
		Signal: Clip(f.GetSignal(), maxSignalBytes), Detail: Clip(f.GetDetail(), MaxDetailBytes),
		Input: Clip(f.GetInput(), MaxFailureBytes), Notes: ClipNotes(f.GetNotes(), maxCauses), Output: Tail(f.GetOutput(), MaxOutputBytes),
		FailedInvocation: f.GetFailedInvocation(),
	}
	bad := f.GetBadRecords()
	for _, record := range bad[:min(len(bad), MaxBadRecords)] {
		clipped.BadRecords = append(clipped.BadRecords, ClipBadRecord(record))
	}
	clipped.Widenings = clipWidenings(f.GetWidenings())
	if call := f.GetCall(); call != nil {
		clipped.Call = &pb.PythonCall{Function: Clip(call.GetFunction(), jobspec.MaxPathBytes)}
		if len(call.GetArgument()) <= MaxArgumentBytes { // omit a longer argument, because it would be useless if truncated
			clipped.Call.Argument = call.GetArgument()
		}
	}
	return clipped
}

// ClipBadRecord returns a copy of a bad record that is within the limits.
func ClipBadRecord(bad *pb.BadRecord) *pb.BadRecord {
	return &pb.BadRecord{
		File: Clip(bad.GetFile(), maxBadRecordFileBytes), Offset: bad.GetOffset(),
		Record: Clip(bad.GetRecord(), MaxBadRecordBytes), Reason: Clip(bad.GetReason(), MaxReasonBytes),
		Output: lastLines(bad.GetOutput()), FailedInvocation: bad.GetFailedInvocation(),
	}
}

// ClipNotes returns copies of the first notes, up to the given number. An oversized note loses its values and
// remedies, because clipping would change their meaning.
func ClipNotes(notes []*pb.Note, most int) (clipped []*pb.Note) {
	sightingBytes := maxSightingBytes // the sightings share this room
	for _, n := range notes[:min(len(notes), most)] {
		limit := maxNoteBytes
		if note.IsSighting(n) {
			limit = sightingBytes
			sightingBytes = max(sightingBytes-proto.Size(n), maxNoteBytes)
		}
		if encoded, err := proto.Marshal(n); err != nil || len(encoded) > limit {
			n = &pb.Note{Kind: Clip(n.GetKind(), MaxCounterNameBytes), Severity: n.GetSeverity(), Text: Clip(n.GetText(), MaxReasonBytes)}
		}
		clipped = append(clipped, proto.CloneOf(n))
	}
	return clipped
}
