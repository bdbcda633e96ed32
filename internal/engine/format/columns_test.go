package format

import (
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestUniqueColumnNames_RenamesDuplicatesLikeDuckDB(t *testing.T) {
	batch := valueAndNullRows(valueCases()[:5])
	var fields []arrow.Field
	for i, name := range []string{"a", "A", "a_1", "a", ""} {
		field := batch.Schema().Field(i)
		field.Name = name
		fields = append(fields, field)
	}
	schema := arrow.NewSchema(fields, nil)
	// These are the names that DuckDB gives to the columns of such a table.
	if got := strings.Join(UniqueColumnNames(schema), " "); got != "a A_1 a_1_1 a_2 v4" {
		t.Errorf("got %s", got)
	}
	var out strings.Builder
	e, err := NewEncoder(pb.Format_FORMAT_JSON, &out, schema, EncoderOptions{})
	if err != nil || e.Write(batch) != nil || e.Close() != nil || !strings.Contains(out.String(), `"a_2":`) {
		t.Errorf("%v: %s", err, out.String())
	}
}
