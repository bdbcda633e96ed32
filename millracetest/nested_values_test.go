//go:build cgo

package millracetest_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

// queryThenForward reads JSON lines with a query, and passes the rows through a function that emits its records.
func queryThenForward[R any](t *testing.T, query, lines string) (string, error) {
	folder := t.TempDir()
	path := filepath.Join(folder, "t.jsonl")
	must.OK(t, os.WriteFile(path, []byte(lines), 0o644))
	cluster := millracetest.Start(millracetest.Config{SQL: true, DataRoots: []string{folder}},
		worker.Map("forward", func(_ context.Context, r R, emit func(R)) error { emit(r); return nil }))
	defer cluster.Close()
	return cluster.Run(t.Context(), `{source: {files: ["`+path+`"]}, stages: [{sql: "`+query+`"}, {function: forward}], sink: {format: json}}`)
}

func TestNestedValues_SurviveQuery(t *testing.T) {
	type inner struct{ Counts []map[string]int }
	type row struct {
		Counts map[string]int
		Tags   []string
		Inner  inner
		Extra  any
	}
	const lines = `{"Counts":{"p":1},"Tags":["a"],"Inner":{"Counts":[{"p":1},{"q":0}]},"Extra":{"a":1,"c":"x"}}
{"Counts":{"q":1},"Tags":null,"Inner":{"Counts":null},"Extra":{"b":[1,null],"c":[2]}}
{"Counts":null,"Tags":[],"Inner":{"Counts":[]},"Extra":null}
`
	if got, err := queryThenForward[row](t, "FROM input", lines); err != nil || got != lines {
		t.Errorf("got %s%v, want %s", got, err, lines)
	}
}

func TestNestedValues_InterfaceRefusesTextColumn(t *testing.T) {
	type row struct{ Extra any }
	const line = `{"Extra":"123"}` + "\n"
	if got, err := queryThenForward[row](t, "FROM input", line); err == nil || !strings.Contains(err.Error(), "to_json(Extra)") {
		t.Errorf("got %s%v, want an error that suggests to_json", got, err)
	}
	for column, want := range map[string]string{"to_json(Extra)": line, "Extra::JSON": `{"Extra":123}` + "\n"} {
		if got, err := queryThenForward[row](t, "SELECT "+column+" AS Extra FROM input", line); err != nil || got != want {
			t.Errorf("%s gives %s%v, want %s", column, got, err, want)
		}
	}
}
