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
	maxTrackedErrors = 20
	maxShownErrors   = 10
	maxErrorBytes    = 400
)

// errorCounts counts a job's errors by kind. When the list is full, a new kind replaces the rarest kind and
// inherits its rank. So a frequent error is found even if it first occurs late (A. Metwally et al., Space-Saving,
// ICDT 2005).
type errorCounts []*errorCount

// errorCount counts the errors whose messages have the same errorGroupKey.
type errorCount struct {
	groupKey                string
	message                 string // the latest message of the group
	failures                int64  // failed attempts and calls
	badRecords              int64
	failedRecords           int64      // the bad records on which a step has failed, as opposed to the unreadable ones
	evictedEntryOccurrences int64      // the occurrencesUpperBound of the entry that this one has replaced
	lastSeenAt              model.Time // when the error last occurred; 0 if unknown
}

func (e *errorCount) occurrences() int64 { return e.failures + e.badRecords }
func (e *errorCount) occurrencesUpperBound() int64 {
	return e.occurrences() + e.evictedEntryOccurrences
}

// trackError records that an error has just occurred, and returns its entry. The caller raises the entry's count.
func (list *errorCounts) trackError(message string, now model.Time) *errorCount {
	message = cmp.Or(protocol.Truncate(message, maxErrorBytes), "no reason was reported")
	groupKey := errorGroupKey(message)

	var e *errorCount
	switch i := slices.IndexFunc(*list, func(e *errorCount) bool { return e.groupKey == groupKey }); {
	case i >= 0:
		e = (*list)[i]
	case len(*list) < maxTrackedErrors:
		e = &errorCount{}
		*list = append(*list, e)
	default:
		e = slices.MinFunc(*list, func(a, b *errorCount) int { return cmp.Compare(a.occurrencesUpperBound(), b.occurrencesUpperBound()) })
		*e = errorCount{evictedEntryOccurrences: e.occurrencesUpperBound()}
	}

	e.groupKey = groupKey
	e.message = message
	e.lastSeenAt = now
	return e
}

// errorGroupKey reduces an error message to a key that similar errors share. It removes the words that vary between
// records: quoted values, numbers and paths.
func errorGroupKey(message string) string {
	var key strings.Builder
	var previous string
	quote := "" // the opening quotation mark, while inside quotes
	for word := range strings.FieldsSeq(message) {
		if quote == "" && (word[0] == '"' || word[0] == '\'') {
			quote = word[:1]
			word = word[1:]
		}

		switch {
		case quote == "" && (!strings.ContainsAny(word, "0123456789/") || isErrorCode(previous, word)):
			key.WriteString(word)
		case strings.Contains(word, quote): // the quotation ends here, if there is one
			quote = ""
		}
		previous = word
	}
	return key.String()
}

// isErrorCode reports whether a word is the code of an error, as in "status 7" or "HTTP Error 429:".
func isErrorCode(previous, word string) bool {
	switch strings.ToLower(previous) {
	case "status", "status:", "code", "code:", "error", "http", "httperror:":
		return len(word) <= len("429:")
	}
	return false
}

// failureReasons returns the reason of each bad record in a failure. Without bad records, it returns the failure's
// message, which may be empty.
func failureReasons(f *pb.Failure) (reasons []string) {
	for _, bad := range f.GetBadRecords() {
		reasons = append(reasons, cmp.Or(bad.Reason, f.Message))
	}
	if reasons == nil {
		return []string{f.GetMessage()}
	}
	return reasons
}

// addBadRecords adds bad records to the error counts. Workers report reasons only for the first few bad records, so
// addBadRecords divides the total evenly among the reported reasons.
func (list *errorCounts) addBadRecords(records int64, reports []*pb.Failure, madeStageFail bool, now model.Time) {
	var reasons []string
	hasFailed := madeStageFail
	for _, f := range reports {
		reasons = append(reasons, failureReasons(f)...)
		hasFailed = hasFailed || slices.ContainsFunc(f.GetBadRecords(), (*pb.BadRecord).GetFailedInvocation)
	}

	for i, reason := range reasons {
		if share := records / int64(len(reasons)-i); share > 0 {
			e := list.trackError(reason, now)
			e.badRecords += share
			if hasFailed {
				e.failedRecords += share
			}
			records -= share
		}
	}
}

// countBadRecords returns the number of a job's bad records, and how many of them have made a stage fail.
func countBadRecords(j *state.Job) (all, stageFailing int64) {
	for _, stage := range j.Stages {
		all += stage.CumulativeTotals().Counters.GetRecordsSkipped()
		stageFailing += stage.CumulativeTotals().DeadLetterCounters.GetRecordsSkipped()
	}
	return all, stageFailing
}

// loadFromState initializes the error counts from the bad records in a job's durable state.
func (list *errorCounts) loadFromState(j *state.Job) {
	all, stageFailing := countBadRecords(j)
	list.addBadRecords(all-stageFailing, j.UnreadableRecordReports, false /* madeStageFail */, j.EndedAt)
	list.addBadRecords(stageFailing, j.FailedRecordReports, true /* madeStageFail */, j.EndedAt)
}

// mostFrequent returns the errors to show, the most frequent first.
func (list *errorCounts) mostFrequent(skew time.Duration) (shown []*pb.ErrorCount) {
	byFrequency := func(a, b *errorCount) int { return cmp.Compare(b.occurrences(), a.occurrences()) }
	sorted := slices.SortedStableFunc(slices.Values(*list), byFrequency)

	for _, e := range sorted[:min(len(sorted), maxShownErrors)] {
		// Each failed record has failed at least once, even if that was under an earlier leader.
		msg := &pb.ErrorCount{Message: e.message, Failures: max(e.failures, e.failedRecords), BadRecords: e.badRecords}
		if e.lastSeenAt > 0 {
			msg.Newest = wallClockTimestamp(e.lastSeenAt, skew)
		}
		shown = append(shown, msg)
	}
	return shown
}
