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
// records, so they can be anything. The worker truncates them, because an oversized or non-UTF-8
// message would break its session on every retry. The coordinator truncates them again, because it
// stores them.
const (
	MaxFailureMessageBytes = 16 << 10
	MaxFailureDetailBytes  = 8 << 10
	MaxCallArgumentBytes   = 64 << 10
	MaxReportedBadRecords  = 20
	MaxBadRecordBytes      = 200
	MaxReasonBytes         = 1 << 10
	MaxCounters            = 100
	MaxCounterNameBytes    = 100
	MaxProgressTextBytes   = 400
	maxFailureNotes        = 2
	maxNoteBytes           = 4 << 10
	maxColumnReportBytes   = 64 << 10 // a column report lists each column that a query reads
	maxSignalNameBytes     = 64
	maxBadRecordPathBytes  = jobspec.MaxPathBytes
)

// AddCounter adds to a custom counter. It ignores new names once there are MaxCounters.
func AddCounter(custom map[string]int64, name string, n int64) {
	if _, known := custom[name]; known || len(custom) < MaxCounters {
		custom[name] += n
	}
}

// Truncate truncates text to at most maxBytes bytes of valid UTF-8.
func Truncate(text string, maxBytes int) string {
	text = strings.ToValidUTF8(text, "\uFFFD")
	if len(text) <= maxBytes {
		return text
	}
	for maxBytes > 0 && !utf8.RuneStart(text[maxBytes]) {
		maxBytes--
	}
	return strings.Clone(text[:maxBytes]) // copy, because a substring would keep the whole text in memory
}

// TruncateFailure returns a copy of f that is within the limits, or nil for nil.
func TruncateFailure(f *pb.Failure) *pb.Failure {
	if f == nil {
		return nil
	}

	truncated := &pb.Failure{
		Message:          Truncate(f.GetMessage(), MaxFailureMessageBytes),
		ExitStatus:       f.GetExitStatus(),
		Signal:           Truncate(f.GetSignal(), maxSignalNameBytes),
		Detail:           Truncate(f.GetDetail(), MaxFailureDetailBytes),
		Input:            Truncate(f.GetInput(), MaxFailureMessageBytes),
		Notes:            TruncateNotes(f.GetNotes(), maxFailureNotes),
		Output:           TruncateToTail(f.GetOutput(), MaxFailureOutputBytes),
		FailedInvocation: f.GetFailedInvocation(),
	}

	bad := f.GetBadRecords()
	for _, record := range bad[:min(len(bad), MaxReportedBadRecords)] {
		truncated.BadRecords = append(truncated.BadRecords, TruncateBadRecord(record))
	}
	truncated.Widenings = truncateWidenings(f.GetWidenings())

	if call := f.GetCall(); call != nil {
		truncated.Call = &pb.PythonCall{Function: Truncate(call.GetFunction(), jobspec.MaxPathBytes)}
		if len(call.GetArgument()) <= MaxCallArgumentBytes { // omit a longer argument, because it would be useless if truncated
			truncated.Call.Argument = call.GetArgument()
		}
	}
	return truncated
}

// TruncateBadRecord returns a copy of a bad record that is within the limits.
func TruncateBadRecord(bad *pb.BadRecord) *pb.BadRecord {
	return &pb.BadRecord{
		File: Truncate(bad.GetFile(), maxBadRecordPathBytes), Offset: bad.GetOffset(),
		Record: Truncate(bad.GetRecord(), MaxBadRecordBytes), Reason: Truncate(bad.GetReason(), MaxReasonBytes),
		Output: lastLines(bad.GetOutput()), FailedInvocation: bad.GetFailedInvocation(),
	}
}

// TruncateNotes returns copies of the first notes, up to the given number. An oversized note loses its values and
// remedies, because truncating them would change their meaning.
func TruncateNotes(notes []*pb.Note, maxNotes int) (truncated []*pb.Note) {
	columnReportBytes := maxColumnReportBytes // the remaining budget, which all column reports share
	for _, n := range notes[:min(len(notes), maxNotes)] {
		limit := maxNoteBytes
		if note.IsColumnReport(n) {
			limit = columnReportBytes
			columnReportBytes = max(columnReportBytes-proto.Size(n), maxNoteBytes)
		}

		if encoded, err := proto.Marshal(n); err != nil || len(encoded) > limit {
			n = &pb.Note{
				Kind: Truncate(n.GetKind(), MaxCounterNameBytes), Severity: n.GetSeverity(),
				Text: Truncate(n.GetText(), MaxReasonBytes),
			}
		}
		truncated = append(truncated, proto.CloneOf(n))
	}
	return truncated
}
