package source

import (
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

func TestCanWidenType_AllowsOnlyExactCasts(t *testing.T) {
	for _, c := range []struct {
		from, to string
		want     bool
	}{
		{"INTEGER", "BIGINT", true}, {"INTEGER", "DOUBLE", true}, {"BIGINT", "DOUBLE", false}, {"DOUBLE", "FLOAT", false}, {"DOUBLE", "BIGINT", false},
		{"DECIMAL(5,2)", "DECIMAL(9,3)", true}, {"DECIMAL(5,2)", "DECIMAL(9,1)", false}, {"DATE", "TIMESTAMP", true}, {"TIMESTAMP", "DATE", false},
		{"BLOB", "VARCHAR", true}, {"VARCHAR", "INTEGER", false}, {"INTEGER", "VARCHAR", false}, {"BLOB", "UUID", false},
	} {
		if got := canWidenType(textreader.ToArrowType(c.from), c.to); got != c.want {
			t.Errorf("%s as %s: got %v", c.from, c.to, got)
		}
	}
	if !canWidenType(&arrow.FixedSizeBinaryType{ByteWidth: 16}, "UUID") {
		t.Error("16 bytes without an annotation are no UUID")
	}
}
