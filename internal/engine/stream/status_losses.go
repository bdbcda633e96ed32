package stream

import (
	"cmp"
	"fmt"
	"maps"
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
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// sumEvery is the minimum time between two summary notes about one kind of lost data, such as late records.
	sumEvery = time.Minute
	// maxCauses limits how many distinct causes of one kind of loss are reported immediately. Further causes
	// appear only in summaries.
	maxCauses = 20
)

// tally decides when to report one kind of lost data, such as late records. A loss is reported at once if its
// cause is new, or if nothing was reported for a minute. Otherwise it is counted for the next summary.
type tally struct {
	causes map[string]bool
	since  time.Time // the start of the period that the next summary covers
	untold int64
	latest string // describes the last loss that is not reported yet
}

// add counts losses, and returns true if the caller should report them at once.
func (t *tally) add(count int64, cause, text string, now time.Time) (atOnce bool) {
	if t.causes == nil {
		t.causes = map[string]bool{}
	}
	isNew := !t.causes[cause] && len(t.causes) < maxCauses
	if isNew {
		t.causes[cause] = true
	}
	if t.untold == 0 && (isNew || now.Sub(t.since) >= sumEvery) {
		t.since = now
		return true
	}
	if !isNew {
		t.untold += count
		t.latest = text
	}
	return isNew
}

// sum returns the number of unreported losses if a summary is due, or else 0.
func (t *tally) sum(now time.Time) (count int64) {
	if t.untold > 0 && now.Sub(t.since) >= sumEvery {
		count = t.untold
		t.untold = 0
		t.since = now
	}
	return count
}

// losses makes the notes about the records and fields that a stream leaves out. It does no I/O, and reads no clock.
type losses struct {
	lock                                        sync.Mutex // needed because the steps of a chain run concurrently
	deadLettered, late, timeless, fields, input tally
	changed                                     tally             // the columns whose values the reader has changed
	types                                       map[string]string // for each column, a type that would also hold its unknown fields
	notes                                       []*pb.Note        // the notes that the method take has not returned yet
	typeAdvice                                  string            // appended to the notes about unknown fields and mismatched types
}

// typeAdvice returns the advice for avoiding guessed column types altogether. It is empty unless the stream passes
// JSON text directly to a Python function, which could parse that text itself.
func typeAdvice(job *workpb.JobContext) string {
	stages := jobspec.Stages(job.GetSpec())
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

func (s *losses) add(kind *note.Kind, now time.Time, pairs ...string) {
	s.notes = append(s.notes, timedNote(kind, now, pairs...))
}

// timedNote returns a note whose text begins with the given time.
func timedNote(kind *note.Kind, now time.Time, pairs ...string) *pb.Note {
	return kind.New(append(pairs, "time", now.UTC().Format(time.DateTime))...)
}

// tell adds a note that is never repeated.
func (s *losses) tell(n *pb.Note) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.notes = append(s.notes, n)
}

// deadLetter counts a bad record. It returns true if it has created a note for the record immediately, rather than
// leaving it for a summary.
func (s *losses) deadLetter(bad *processor.BadRecord, now time.Time) (atOnce bool) {
	s.lock.Lock()
	defer s.lock.Unlock()
	report := format.ReportOf(bad)
	reason, _, _ := strings.Cut(report.GetReason(), "\n")
	cause := protocol.Fingerprint(&pb.Failure{Message: reason})
	// Use the advice as the cause, because it names the column and the fingerprint doesn't.
	if _, advice, found := strings.Cut(reason, "--types "); found {
		cause = advice
		reason += s.typeAdvice
	}
	text := format.Where(report.GetFile(), report.GetOffset()) + ": " + reason
	atOnce = s.deadLettered.add(1, cause, text, now)
	if atOnce {
		s.add(note.StreamDeadLetter, now, "detail", text)
	}
	return atOnce
}

// dropLate counts late records.
func (s *losses) dropLate(records int64, now time.Time) {
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.late.add(records, "", "", now) {
		s.add(note.StreamLate, now, "records", countOf(records, "record"))
	}
}

// holdTimeless counts records that have no event time. The window of such records never closes.
func (s *losses) holdTimeless(records int64, now time.Time) {
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.timeless.add(records, "", "", now) {
		s.add(note.StreamTimeless, now, "records", countOf(records, "record"))
	}
}

// missInput counts a warning from the source about lost input, such as a truncated file.
func (s *losses) missInput(message string, now time.Time) {
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.input.add(1, message, message, now) {
		s.add(note.StreamInput, now, "message", message)
	}
}

// changeColumn tells a reader's note about changed values, unless it is a repeat.
func (s *losses) changeColumn(n *pb.Note, now time.Time) {
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.changed.add(1, n.GetText(), "", now) {
		s.notes = append(s.notes, n)
	}
}

// ignoreField counts a reader's note about an unknown field. If the field should be reported at once, it returns
// the note to show, and otherwise nil. That note suggests a column type that covers all unknown fields seen in the
// column.
func (s *losses) ignoreField(n *pb.Note, now time.Time) (told *pb.Note) {
	s.lock.Lock()
	defer s.lock.Unlock()
	column := n.Values["column"]
	typ := n.Values["type"]
	if s.types == nil {
		s.types = map[string]string{}
	}
	if known, found := s.types[column]; found || len(s.types) < maxCauses {
		typ = format.AdvisedType(reader.Unite(cmp.Or(known, typ), typ))
		s.types[column] = typ
	}
	causes := len(s.fields.causes)
	if !s.fields.add(1, n.Values["field"], n.Values["field"], now) {
		return nil
	}
	if isRepeat := len(s.fields.causes) == causes; isRepeat {
		s.sumFields(n.Values["field"], now)
		return nil
	}
	told = note.With(n, "type", typ, "advice", s.typeAdvice)
	s.notes = append(s.notes, told)
	return told
}

// sumFields adds a summary of the unknown fields. It suggests types for as many columns as fit into a note.
func (s *losses) sumFields(latest string, now time.Time) {
	var declared []string
	for _, column := range slices.Sorted(maps.Keys(s.types)) {
		more := append(declared, column+" "+s.types[column])
		if len(declared) == 0 || len(strings.Join(more, ", ")) <= format.MaxAdvisedBytes {
			declared = more
		}
	}
	s.add(note.UnknownFieldsSum, now, "field", latest, "types", strings.Join(declared, ", "))
}

// take returns the new notes, and the summaries that are due.
func (s *losses) take(now time.Time) (notes []*pb.Note) {
	s.lock.Lock()
	defer s.lock.Unlock()
	if n := s.deadLettered.sum(now); n > 0 {
		s.add(note.StreamDeadLetterSum, now, "records", countOf(n, "more record"), "detail", s.deadLettered.latest)
	}
	if n := s.late.sum(now); n > 0 {
		s.add(note.StreamLate, now, "records", countOf(n, "more record"))
	}
	if n := s.timeless.sum(now); n > 0 {
		s.add(note.StreamTimeless, now, "records", countOf(n, "more record"))
	}
	if s.fields.sum(now) > 0 {
		s.sumFields(s.fields.latest, now)
	}
	if n := s.input.sum(now); n > 0 {
		s.add(note.StreamInput, now, "message", countOf(n, "more message")+" about the input; the last: "+s.input.latest)
	}
	notes = s.notes
	s.notes = nil
	return notes
}

func countOf(n int64, unit string) string {
	if n != 1 {
		unit += "s"
	}
	return fmt.Sprint(n, " ", unit)
}
