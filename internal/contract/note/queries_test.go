package note

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestSightingsOfSeveralAttempts(t *testing.T) {
	for _, c := range []struct {
		types      []string
		misspelled bool
		shown      int
	}{
		{[]string{Absent, Absent}, true, 0},
		{[]string{Absent, OnlyNulls, Absent}, false, 0},
		{[]string{"BIGINT", Absent, OnlyNulls, "BIGINT"}, false, 0},
		{[]string{"DOUBLE", Absent, "BIGINT", "DOUBLE"}, false, 1},
	} {
		notes := []*pb.Note{Sighting("other", "x", map[string]string{"x": "VARCHAR"}, nil)}
		for _, typ := range c.types {
			notes = Gather(notes, Sighting("q", "y", map[string]string{"x": typ}, nil))
		}
		if len(notes) != 2 || (Misspelled(notes) != nil) != c.misspelled || len(ForClients(notes)) != c.shown {
			t.Errorf("%v give %v", c.types, notes)
		}
	}
}
