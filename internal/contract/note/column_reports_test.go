package note

import (
	"strconv"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestColumnReports_MergeAcrossAttempts(t *testing.T) {
	for _, c := range []struct {
		types             []string
		misspelled, mixed bool
	}{
		{[]string{TypeAbsent, TypeAbsent}, true, false},
		{[]string{TypeAbsent, TypeOnlyNulls, TypeAbsent}, false, false},
		{[]string{"BIGINT", TypeAbsent, TypeOnlyNulls, "BIGINT"}, false, false},
		{[]string{"DOUBLE", TypeAbsent, "BIGINT", "DOUBLE"}, false, true},
	} {
		notes := []*pb.Note{NewColumnReport("other", "x", map[string]string{"x": "VARCHAR"}, nil)}
		for _, typ := range c.types {
			notes = MergeAttemptNotes(notes, NewColumnReport("q", "y", map[string]string{"x": typ}, nil))
		}
		if len(notes) != 2 || (FindUnknownColumnError(notes) != nil) != c.misspelled || (FindMixedTypesError(notes) != nil) != c.mixed || len(ForClients(notes)) > 0 {
			t.Errorf("%v give %v", c.types, notes)
		}
	}
}

func TestColumnReports_SurviveNoteLimit(t *testing.T) {
	var notes []*pb.Note
	for i := range 2 * MaxAttemptNotes {
		notes = MergeAttemptNotes(notes, MissingForQuery.New("column", strconv.Itoa(i)))
	}
	notes = MergeAttemptNotes(notes, NewColumnReport("q", "x", ObservedColumnTypes{"x": "BIGINT"}, nil))
	notes = MergeAttemptNotes(notes, NewColumnReport("q", "x", ObservedColumnTypes{"x": "DOUBLE"}, nil))
	if got := FindMixedTypesError(notes).GetValues(); got["column"] != "x" || got["types"] != "BIGINT and DOUBLE" {
		t.Errorf("got %v", got)
	}
}
