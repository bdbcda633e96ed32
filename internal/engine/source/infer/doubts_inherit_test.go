//go:build cgo

package infer

import (
	"fmt"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stored plan may hold guesses where detection finds a doubt, and text where detection finds numbers.
func TestInferSchema_KeepsReadingsOfStoredPlans(t *testing.T) {
	t.Chdir(t.TempDir())
	writeFile(t, "a.csv", "day;born;v;price;qty;fee;due;at\n"+
		"01/02/2026;24.12.68;3.9;9,75;1.500;$5;5 Apr 2026;2026-04-05T10:00:00.123456789Z\n03/04/2026;24.12.68;3.10;1,5;2;$10;6 May 2026;\n")
	stored := &workpb.Plan{Format: pb.Format_FORMAT_CSV, Columns: []*workpb.Column{
		{Name: "day", Type: "DATE", TimeFormat: new("%d/%m/%Y"), OrderGuessed: true, Guessed: true},
		{Name: "born", Type: "DATE", TimeFormat: new("%d.%m.%y"), Guessed: true},
		{Name: "v", Type: "DOUBLE", Guessed: true},
		{Name: "price", Type: "VARCHAR", Guessed: true},
		{Name: "qty", Type: "DOUBLE", Guessed: true},
		{Name: "fee", Type: "VARCHAR", Guessed: true},
		{Name: "due", Type: "VARCHAR", Guessed: true},
		{Name: "at", Type: "TIMESTAMP WITH TIME ZONE", Guessed: true},
	}}

	for name, r := range map[string]Request{
		"incremental": {LastRunSchema: stored}, "stream": {PreviousPlan: stored, IsStream: true}, "table": {GuessesDoubtfulColumns: true},
	} {
		r.Source = &pb.Source{Files: []string{"a.csv"}}
		r.FileOptions.OnNote = func(*pb.Note) {}
		fragments, err := source.ListWithoutStats(t.Context(), r.Source, source.Options{})
		if err != nil {
			t.Fatal(err)
		}
		in, err := New(t.Context(), r, &connector.Listing{Fragments: fragments})
		if err != nil {
			t.Fatal(err)
		}
		schema, err := in.InferSchema(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		reading := func(c *workpb.Column) string {
			return fmt.Sprint(c.GetType(), c.GetTimeFormat(), c.GetNotation(), c.GetCenturyGuessed(), c.GetDoubtful())
		}
		for i, c := range schema.FileColumns {
			if got, want := reading(c), reading(stored.Columns[i]); got != want {
				t.Errorf("%s: the column %s is %s, want %s", name, c.GetName(), got, want)
			}
		}
	}
}
