package stream

import (
	"slices"
	"strings"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream may run for months, so it can't leave reports of lost data, such as bad or late records, to the job's
// summary. Logging every loss would flood the log, however. This file therefore reports the first loss of each cause at
// once, and counts the repeats for a summary every minute.

const (
	// lossSummaryInterval is the minimum time between two summary notes about one kind of lost data.
	lossSummaryInterval = time.Minute
	// maxReportedLossCauses limits how many distinct causes of one kind of loss are reported immediately. Further
	// causes appear only in summaries.
	maxReportedLossCauses = 20
)

// lossThrottle decides when to report one kind of lost data, such as late records. A loss is reported at once if its
// cause is new, or if nothing was reported for a minute. Otherwise it is counted for the next summary.
type lossThrottle struct {
	seenCauses      map[string]bool
	periodStartedAt time.Time // the start of the period that the next summary covers
	unreportedCount int64
	latestDetail    string // describes the last loss that is not reported yet
}

// recordLoss counts losses, and returns true if the caller should report them at once. Otherwise a summary does.
func (t *lossThrottle) recordLoss(count int64, cause, text string, now time.Time) (atOnce bool) {
	if t.seenCauses == nil {
		t.seenCauses = map[string]bool{}
	}
	isNew := !t.seenCauses[cause] && len(t.seenCauses) < maxReportedLossCauses
	if isNew {
		t.seenCauses[cause] = true
	}

	// If no summary is pending, this report begins a new period.
	if t.unreportedCount == 0 && (isNew || now.Sub(t.periodStartedAt) >= lossSummaryInterval) {
		t.periodStartedAt = now
		return true
	}
	if !isNew {
		t.unreportedCount += count
		t.latestDetail = text
	}
	return isNew
}

// takeDueCount returns the number of unreported losses if a summary is due, or else 0.
func (t *lossThrottle) takeDueCount(now time.Time) (count int64) {
	if t.unreportedCount > 0 && now.Sub(t.periodStartedAt) >= lossSummaryInterval {
		count = t.unreportedCount
		t.unreportedCount = 0
		t.periodStartedAt = now
	}
	return count
}

// lossReporter creates the notes about the records that a stream leaves out. It has no I/O or clock.
type lossReporter struct {
	lock sync.Mutex // needed because the steps of a chain run concurrently

	keepsLateRecords bool // late records become dead letters

	deadLetters, lateRecords, lateRecordsAfterIdle lossThrottle
	nullTimeRecords, sourceNotes, changedColumns   lossThrottle

	pendingNotes []*pb.Note // the notes that takeNotes has not returned yet
	typeAdvice   string     // appended to the notes about mismatched types

	latestSourceNote *pb.Note // the last note from the source that is not reported yet
}

// rawJSONAdvice returns the advice for avoiding guessed column types altogether. It is empty unless the stream passes
// JSON text directly to a Python function, which could parse that text itself.
func rawJSONAdvice(job *workpb.JobContext) string {
	stages := jobspec.FlattenedStages(job.GetSpec())
	isJSON := job.GetPlan().GetFormat() == pb.Format_FORMAT_JSON
	hasSchema := slices.ContainsFunc(job.GetPlan().GetColumns(), (*workpb.Column).GetOfSchema)
	if !isJSON || hasSchema || len(stages) == 0 || stages[0].GetPython() == "" {
		return ""
	}
	if len(stages[0].GetPythonOptions().GetStateBy()) > 0 { // the key must be a column
		return ""
	}
	return ". To receive every message unchanged, use --format lines and call json.loads in the function"
}

// addTimedNote adds a note with a timestamp. The caller must hold the lock.
func (r *lossReporter) addTimedNote(kind *note.Kind, now time.Time, pairs ...string) {
	r.pendingNotes = append(r.pendingNotes, newTimestampedNote(kind, now, pairs...))
}

// newTimestampedNote returns a note whose text begins with the given time.
func newTimestampedNote(kind *note.Kind, now time.Time, pairs ...string) *pb.Note {
	return kind.New(append(pairs, "time", now.UTC().Format(time.DateTime))...)
}

// addNote adds a note that is never repeated.
func (r *lossReporter) addNote(n *pb.Note) {
	r.lock.Lock()
	defer r.lock.Unlock()
	r.pendingNotes = append(r.pendingNotes, n)
}

// recordDeadLetter counts a bad record. It returns true if it has created a note for the record immediately, rather
// than leaving it for a summary.
func (r *lossReporter) recordDeadLetter(bad *processor.BadRecord, now time.Time) (atOnce bool) {
	r.lock.Lock()
	defer r.lock.Unlock()
	report := format.BadRecordToProto(bad)
	reason, _, _ := strings.Cut(report.GetReason(), "\n")
	cause := protocol.FailureFingerprint(&pb.Failure{Message: reason})
	// Use the advice as the cause, because it names the column and the fingerprint doesn't.
	if _, advice, found := strings.Cut(reason, "--types "); found {
		cause = advice
		reason += r.typeAdvice
	}
	text := format.FormatPosition(report.GetFile(), report.GetOffset()) + ": " + reason
	atOnce = r.deadLetters.recordLoss(1, cause, text, now)
	if atOnce {
		r.addTimedNote(note.StreamDeadLetter, now, "detail", text)
	}
	return atOnce
}

// recordLateRecords counts late records, whose window may have closed because their input was idle. If it creates a
// note immediately, it also returns that note.
func (r *lossReporter) recordLateRecords(records int64, wasIdle bool, now time.Time) *pb.Note {
	r.lock.Lock()
	defer r.lock.Unlock()
	throttle, kind := &r.lateRecords, note.StreamLate
	if wasIdle {
		throttle, kind = &r.lateRecordsAfterIdle, note.StreamLateAfterIdle
	}
	if !throttle.recordLoss(records, "", "", now) {
		return nil
	}
	r.addLateNote(kind, note.FormatCount(records, "record"), now)
	return r.pendingNotes[len(r.pendingNotes)-1]
}

// addLateNote adds a note about late records. The caller must hold the lock.
func (r *lossReporter) addLateNote(kind *note.Kind, records string, now time.Time) {
	fate := "will be dropped"
	if r.keepsLateRecords {
		fate = "will be kept in the dead letters"
	}
	r.addTimedNote(kind, now, "records", records, "fate", fate)
}

// recordNullTimes counts records that have no event time. The window of such records never closes.
func (r *lossReporter) recordNullTimes(records int64, now time.Time) {
	r.lock.Lock()
	defer r.lock.Unlock()
	if r.nullTimeRecords.recordLoss(records, "", "", now) {
		r.addTimedNote(note.StreamTimeless, now, "records", note.FormatCount(records, "record"))
	}
}

// recordSourceNote passes on a note from the source, such as one about a truncated file. Of the notes that come too
// often, only the latest is reported, once a minute.
func (r *lossReporter) recordSourceNote(n *pb.Note, now time.Time) {
	r.lock.Lock()
	defer r.lock.Unlock()
	if r.sourceNotes.recordLoss(1, n.GetText(), "", now) {
		r.pendingNotes = append(r.pendingNotes, n)
	} else {
		r.latestSourceNote = n
	}
}

// recordChangedColumn passes on a reader's note about changed values, unless it is a repeat.
func (r *lossReporter) recordChangedColumn(n *pb.Note, now time.Time) {
	r.lock.Lock()
	defer r.lock.Unlock()
	if r.changedColumns.recordLoss(1, n.GetText(), "", now) {
		r.pendingNotes = append(r.pendingNotes, n)
	}
}

// takeNotes returns the new notes, and the summaries that are due.
func (r *lossReporter) takeNotes(now time.Time) (notes []*pb.Note) {
	r.lock.Lock()
	defer r.lock.Unlock()

	if n := r.deadLetters.takeDueCount(now); n > 0 {
		r.addTimedNote(note.StreamDeadLetterSum, now, "records", note.FormatCount(n, "more record"), "detail", r.deadLetters.latestDetail)
	}
	if n := r.lateRecords.takeDueCount(now); n > 0 {
		r.addLateNote(note.StreamLate, note.FormatCount(n, "more record"), now)
	}
	if n := r.lateRecordsAfterIdle.takeDueCount(now); n > 0 {
		r.addLateNote(note.StreamLateAfterIdle, note.FormatCount(n, "more record"), now)
	}
	if n := r.nullTimeRecords.takeDueCount(now); n > 0 {
		r.addTimedNote(note.StreamTimeless, now, "records", note.FormatCount(n, "more record"))
	}
	if r.sourceNotes.takeDueCount(now) > 0 {
		r.pendingNotes = append(r.pendingNotes, r.latestSourceNote)
	}

	notes = r.pendingNotes
	r.pendingNotes = nil
	return notes
}
