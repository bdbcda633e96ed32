package source

import (
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
)

// An Avro union is a string while it has one member besides null, and becomes a struct once it has two.
func TestUnifySchemas_AdvisesOnUncastableTypes(t *testing.T) {
	schemaOf := func(typ arrow.DataType) *arrow.Schema {
		return arrow.NewSchema([]arrow.Field{{Name: "x", Type: typ, Nullable: true}}, nil)
	}
	text, number := arrow.BinaryTypes.String, arrow.PrimitiveTypes.Int64
	union := arrow.StructOf(arrow.Field{Name: "string", Type: text}, arrow.Field{Name: "long", Type: number})
	for _, c := range []struct{ from, to arrow.DataType }{
		{text, union}, {union, number}, {arrow.ListOf(text), arrow.ListOf(union)}, {text, arrow.ListOf(text)}, {text, arrow.MapOf(text, text)},
	} {
		common := &schemaUnifier{}
		if _, err := common.convert(t.Context(), processor.NewEmptyBatch(schemaOf(c.to))); err != nil {
			t.Fatal(err)
		}
		_, err := common.convert(t.Context(), processor.NewEmptyBatch(schemaOf(c.from)))
		if err == nil || !strings.HasSuffix(err.Error(), incompatibleTypesAdvice) {
			t.Errorf("%s as %s: got %v", c.from, c.to, err)
		}
	}
}
