//go:build cgo

package infer

import (
	"fmt"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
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

func TestInferSchema_SavesOnlyKindsOfDoubtThatWereFound(t *testing.T) {
	const unknown, separator, version = workpb.Doubt_DOUBT_UNSPECIFIED, workpb.Doubt_DOUBT_SEPARATOR, workpb.Doubt_DOUBT_VERSION
	t.Chdir(t.TempDir())
	for _, test := range []struct {
		records         string
		stored          workpb.Doubt
		hasQueryChanged bool
		wantChecked     sqlsplit.Doubt
		wantSaved       workpb.Doubt
	}{
		{"x;1.500\n", version, false, sqlsplit.DoubtfulSeparator, separator},
		{"x;3.10\nx;3.9\n", separator, false, sqlsplit.DoubtfulSeparator, separator},
		{"x;7\n", version, true, sqlsplit.DoubtfulVersion, version},
		{"x;beta\n", version, false, sqlsplit.DoubtfulNumber, version},
		{"x;7\n", unknown, false, sqlsplit.DoubtfulVersion, unknown},
		{"x;7\n", unknown, true, sqlsplit.DoubtfulNumber, unknown},
		{"x;3.10\nx;3.9\n", unknown, true, sqlsplit.DoubtfulVersion, version},
		{"x;01/02/2026\n", unknown, false, sqlsplit.DoubtfulDate, workpb.Doubt_DOUBT_DATE},
		{"x;5 Apr 2026\n", unknown, false, sqlsplit.UnconvertedDate, workpb.Doubt_DOUBT_UNCONVERTED_DATE},
		{"x;7\nx;N/A\n", unknown, false, sqlsplit.DoubtfulNumber, workpb.Doubt_DOUBT_NUMBER},
	} {
		writeFile(t, "a.csv", "k;v\n"+test.records)
		var checked sqlsplit.Doubt
		r := Request{
			Source:          &pb.Source{Files: []string{"a.csv"}, Csv: &pb.Csv{Header: new(true)}},
			FileOptions:     source.Options{OnNote: func(*pb.Note) {}},
			HasQueryChanged: test.hasQueryChanged,
			LastRunSchema: &workpb.Plan{Format: pb.Format_FORMAT_CSV, Columns: []*workpb.Column{
				{Name: "v", Type: "VARCHAR", Guessed: true, Doubtful: true, Doubt: test.stored},
			}},
			FindDoubtfulUse: func(_ string, doubt sqlsplit.Doubt) sqlsplit.Use {
				checked = doubt
				return sqlsplit.UsedAsText
			},
		}
		fragments := must.Get(source.ListWithoutStats(t.Context(), r.Source, source.Options{}))
		schema := must.Get(must.Get(New(t.Context(), r, &connector.Listing{Fragments: fragments})).InferSchema(t.Context()))
		if saved := schema.NextRunSchema.GetColumns()[1].GetDoubt(); checked != test.wantChecked || saved != test.wantSaved {
			t.Errorf("%+v: checked the column as %v, and saved %v", test, checked, saved)
		}
	}
}
