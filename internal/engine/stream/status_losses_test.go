package stream

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/prototext"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// The test adds one loss per second for 100 s. The first loss is reported at once, and the rest appear in two
// summaries. A loss with a new cause is also reported at once.
func TestLossReporter_ReportsFirstThenSummarizesEachMinute(t *testing.T) {
	var s lossReporter
	var got []string
	told := func(second int, kind *note.Kind, values ...string) string {
		return fmt.Sprint(second, " ", kind.Name, " ", strings.Join(values, ""))
	}
	for second := range 300 {
		now := time.Unix(int64(second), 0)
		if second < 100 || second == 250 {
			s.recordDeadLetter(format.NewBadRecord("f", int64(second), nil, fmt.Sprint("bad value ", second)), now)
			s.recordLateRecords(2, false, now)
		}
		if second == 30 {
			s.recordDeadLetter(format.NewBadRecord("f", 7, nil, "another error"), now)
			s.recordSourceNote(note.FileTruncated.New("file", "f"), now)
		}
		for _, n := range s.takeNotes(now) {
			got = append(got, told(second, &note.Kind{Name: n.Kind}, n.Values["records"]))
		}
	}
	want := []string{
		told(0, note.StreamDeadLetter), told(0, note.StreamLate, "2 records"),
		told(30, note.StreamDeadLetter), told(30, note.FileTruncated),
		told(60, note.StreamDeadLetterSum, "60 more records"), told(60, note.StreamLate, "120 more records"),
		told(120, note.StreamDeadLetterSum, "39 more records"), told(120, note.StreamLate, "78 more records"),
		told(250, note.StreamDeadLetter), told(250, note.StreamLate, "2 records"),
	}
	if !slices.Equal(got, want) {
		t.Errorf("got\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

func TestLossReporter_SummarizesNullEventTimes(t *testing.T) {
	var s lossReporter
	for second := range int64(3) {
		s.recordNullTimes(2, time.Unix(second, 0))
	}
	notes := s.takeNotes(time.Unix(60, 0))
	if len(notes) != 2 || !note.StreamTimeless.Is(notes[0]) || notes[0].Values["records"] != "2 records" || notes[1].Values["records"] != "4 more records" {
		t.Errorf("got %v", notes)
	}
}

func TestRawJSONAdvice_OnlyForPythonFunctions(t *testing.T) {
	for _, c := range []struct {
		stage, plan string
		want        bool
	}{
		{`python: "f.py:f"`, "format: FORMAT_JSON", true},
		{`python: "f.py:f"`, "format: FORMAT_CSV", false},
		{`python: "f.py:f"`, "format: FORMAT_JSON columns {of_schema: true}", false},
		{`python: "f.py:f" python_options {state_by: "k"}`, "format: FORMAT_JSON", false},
		{`sql: "FROM input"`, "format: FORMAT_JSON", false},
	} {
		job := &workpb.JobContext{}
		must.OK(t, prototext.Unmarshal(fmt.Appendf(nil, "spec {stages {%s}} plan {%s}", c.stage, c.plan), job))
		s, now := &newDriver(&workpb.StreamStep{}, job).lossReporter, time.Unix(0, 0)
		s.recordDeadLetter(format.NewBadRecord("f", 0, nil, "9.5 is not a BIGINT (use --types 'n DOUBLE')"), now)
		s.recordDeadLetter(format.NewBadRecord("f", 9, nil, "division by zero"), now)
		notes := s.takeNotes(now)
		for i, want := range []bool{c.want, false} {
			if strings.Contains(notes[i].GetText(), "json.loads") != want {
				t.Errorf("%+v: got %q", c, notes[i].GetText())
			}
		}
	}
}

func TestLossReporter_LimitsNotesForManyCauses(t *testing.T) {
	var s lossReporter
	for i := range 1000 {
		s.recordDeadLetter(format.NewBadRecord("f", 0, nil, fmt.Sprintf("use --types 'id%d DOUBLE'", i)), time.Unix(0, 0))
	}
	if notes := s.takeNotes(time.Unix(60, 0)); len(notes) != maxReportedLossCauses+1 {
		t.Errorf("%d notes", len(notes))
	}
}

func TestIsWideningCast(t *testing.T) {
	for change, want := range map[string]bool{
		"HUGEINT > DOUBLE": true, "HUGEINT > DECIMAL(38,2)": true, "BIGINT > VARCHAR": true, "VARCHAR > BIGINT": true, "DATE > TIMESTAMP": true,
		"BIGINT[] > DOUBLE[]": true, "STRUCT(a BIGINT) > STRUCT(a DOUBLE, b DATE)": true,
		"DOUBLE > BIGINT": false, "TIMESTAMP > DATE": false, "DOUBLE[] > BIGINT[]": false, "STRUCT(a BIGINT, b DATE) > STRUCT(a BIGINT)": false,
	} {
		if from, to, _ := strings.Cut(change, " > "); isWideningCast(from, to) != want {
			t.Errorf("%s: want %t", change, want)
		}
	}
}
