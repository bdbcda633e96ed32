package textreader

import (
	"strings"
	"testing"
)

func TestTransformLeafTypes_KeepsQuotesOfUnnamedFields(t *testing.T) {
	for _, typ := range []string{`STRUCT(ENUM('a UNION('), ENUM('q'))`, `STRUCT(STRUCT("a UNION(" INTEGER))`} {
		if got := TransformLeafTypes(typ, strings.ToLower); got != typ {
			t.Errorf("%s became %s", typ, got)
		}
	}
}
