package differential

import (
	"bytes"
	"encoding/json"
	"slices"
	"testing"

	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/format"
)

// JSON and UUID columns keep their types in an Arrow result, whether the last stage is a query or a program.
func TestArrowResult_KeepsExtensionTypes(t *testing.T) {
	if !drivers.DuckDB.IsLinked() {
		t.Skip("this build has no SQL")
	}
	const id = "00000000-0000-0000-0000-0000000000a1"
	query := map[string]any{"sql": `SELECT '[1]'::JSON AS j, '` + id + `'::UUID AS u, {'j': j} AS s FROM input`}
	want := []string{"JSON [1]", "UUID " + id, `STRUCT("j" JSON) {'j': '[1]'}`}
	run := newEmbeddedRunner(t)

	for last, stages := range map[string][]any{"query": {query},
		"program": {query, commandStages("cat", commandFormatOptions("arrow"))[0]}} {
		file, err := json.Marshal(map[string]any{"source": map[string]any{"range": map[string]any{"to": 1}}, "stages": stages})
		if err != nil {
			t.Fatal(err)
		}
		out, err := run(t.Context(), 1, file)
		if err != nil {
			t.Fatal(err)
		}

		var got []string
		for batch, err := range format.ReadArrowRecords(bytes.NewReader(out.data)) {
			if err != nil {
				t.Fatal(err)
			}
			for _, col := range batch.Columns() {
				got = append(got, format.SQLTypeName(col.DataType())+" "+string(format.NewTextAppender(col)(nil, 0)))
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("after a %s: %q, want %q", last, got, want)
		}
	}
}
