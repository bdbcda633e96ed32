package history

import (
	"cmp"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/protocol"
)

const (
	keptErrors    = 20
	shownErrors   = 10
	maxErrorBytes = 400
)

// errorCounts counts a job's errors by kind. When the list is full, a new kind replaces the rarest kind and
// inherits its rank. So a frequent error is found even if it first occurs late (A. Metwally et al., Space-Saving,
// ICDT 2005).
type errorCounts []*errorCount

type errorCount struct {
	kind, message            string
	failures, bad, inherited int64
	newest                   model.Time // when the error last occurred; 0 if unknown
}

func (e *errorCount) count() int64 { return e.failures + e.bad }
func (e *errorCount) rank() int64  { return e.count() + e.inherited }

// of notes that an error has just occurred, and returns its entry. The caller raises the entry's count.
func (list *errorCounts) of(message string, at model.Time) *errorCount {
	message = cmp.Or(protocol.Clip(message, maxErrorBytes), "no reason was reported")
	kind := kindOf(message)
	var e *errorCount
	switch i := slices.IndexFunc(*list, func(e *errorCount) bool { return e.kind == kind }); {
	case i >= 0:
		e = (*list)[i]
	case len(*list) < keptErrors:
		e = &errorCount{}
		*list = append(*list, e)
	default:
		e = slices.MinFunc(*list, func(a, b *errorCount) int { return cmp.Compare(a.rank(), b.rank()) })
		*e = errorCount{inherited: e.rank()}
	}
	e.kind = kind
	e.message = message
	e.newest = at
	return e
}

// kindOf reduces an error message to a key that similar errors share. It removes the words that vary between
// records: quoted values, numbers and paths.
func kindOf(message string) string {
	var kind strings.Builder
	var previous string
	quote := "" // the opening quotation mark, while inside quotes
	for word := range strings.FieldsSeq(message) {
		if quote == "" && (word[0] == '"' || word[0] == '\'') {
			quote = word[:1]
			word = word[1:]
		}
		switch {
		case quote == "" && (!strings.ContainsAny(word, "0123456789/") || isCode(previous, word)):
			kind.WriteString(word)
		case strings.Contains(word, quote):
			quote = ""
		}
		previous = word
	}
	return kind.String()
}

// isCode reports whether a word is the code of an error, as in "status 7" or "HTTP Error 429:".
func isCode(previous, word string) bool {
	switch strings.ToLower(previous) {
	case "status", "status:", "code", "code:", "error", "http", "httperror:":
		return len(word) <= len("429:")
	}
	return false
}

// reasonsOf returns the reason of each bad record in a failure. Without bad records, it returns the failure's message,
// which may be empty.
func reasonsOf(f *pb.Failure) (reasons []string) {
	for _, bad := range f.GetBadRecords() {
		reasons = append(reasons, cmp.Or(bad.Reason, f.Message))
	}
	if reasons == nil {
		return []string{f.GetMessage()}
	}
	return reasons
}

// deadLetter adds bad records to the error counts. Workers report reasons only for the first few bad records, so
// deadLetter divides the total evenly among the reported reasons.
func (list *errorCounts) deadLetter(records int64, reasons []string, at model.Time) {
	for i, reason := range reasons {
		if share := records / int64(len(reasons)-i); share > 0 {
			list.of(reason, at).bad += share
			records -= share
		}
	}
}

// badRecords returns the number of a job's bad records, and how many of them have made a stage fail.
func badRecords(j *state.Job) (all, broken int64) {
	for _, g := range j.Stages {
		all += g.Total().Sum.GetRecordsSkipped()
		broken += g.Total().DeadLetterSum.GetRecordsSkipped()
	}
	return all, broken
}

// inherit initializes the error counts from the bad records in a job's durable state.
func (list *errorCounts) inherit(j *state.Job) {
	all, broken := badRecords(j)
	add := func(records int64, reports []*pb.Failure) {
		var reasons []string
		for _, f := range reports {
			reasons = append(reasons, reasonsOf(f)...)
		}
		list.deadLetter(records, reasons, j.Ended)
	}
	add(all-broken, j.Skips)
	add(broken, j.Breaks)
}

func (list *errorCounts) mostFrequent(skew time.Duration) (shown []*pb.ErrorCount) {
	sorted := slices.SortedStableFunc(slices.Values(*list), func(a, b *errorCount) int { return cmp.Compare(b.count(), a.count()) })
	for _, e := range sorted[:min(len(sorted), shownErrors)] {
		m := &pb.ErrorCount{Message: e.message, Failures: e.failures, BadRecords: e.bad}
		if e.newest > 0 {
			m.Newest = timestamp(e.newest, skew)
		}
		shown = append(shown, m)
	}
	return shown
}
