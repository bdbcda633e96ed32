package function

import (
	"encoding/json"
	"fmt"
	"math"
	"reflect"
	"testing"
	"time"
	"unsafe"

	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestFlatJSONRow_HasSameBytesAsEncodingJSON(t *testing.T) {
	type label string
	values := []any{
		0, math.MinInt, int8(-128), int16(-300), int32(1 << 30), int64(math.MaxInt64), time.Second, uintptr(1),
		uint(0), uint8(255), uint16(65535), uint32(1 << 31), uint64(math.MaxUint64), true, false,
		"", "null", "größe €", "\u2028", "\u2029", "\ufffd", "\xff", "\xed\xa0\x80", label("a"), json.Number("1.50"), json.Number(""),
		textOnlyLevel(1), pointerJSONCode("a"), zeroBelowFive(1), []byte("a"), new(*int), (**int)(nil),
		time.Time{}, time.Unix(1_700_000_000, 120).UTC(), time.Unix(0, 0).In(time.FixedZone("", -12600)),
		time.Date(10_000, 1, 1, 0, 0, 0, 0, time.UTC), time.Unix(0, 0).In(time.FixedZone("", 25*3600)),
	}
	for c := range rune(0x100) {
		values = append(values, "a"+string(c))
	}
	for _, f := range []float64{0, 0.1, 1.0 / 3, 1e-6, 1e21, math.MaxFloat64, math.NaN(), math.Inf(1)} {
		for _, f := range []float64{f, -f} {
			values = append(values, f, math.Nextafter(f, 0), float32(f), math.Nextafter32(float32(f), 0))
		}
	}

	shortcuts := 0
	for _, value := range values {
		v := reflect.ValueOf(value)
		pointer := reflect.New(v.Type())
		pointer.Elem().Set(v)
		for _, field := range []reflect.Value{v, pointer, reflect.Zero(pointer.Type())} {
			for _, options := range []string{"", ",omitempty", ",omitzero", ",string"} {
				row := reflect.New(reflect.StructOf([]reflect.StructField{
					{Name: "A", Type: field.Type(), Tag: reflect.StructTag(fmt.Sprintf(`json:"<é>%s"`, options))},
					{Name: "B", Type: field.Type(), Tag: `json:",omitempty"`},
					{Name: "C", Type: field.Type(), Tag: reflect.StructTag(fmt.Sprintf(`json:"%s"`, options))},
				}))
				row.Elem().Field(0).Set(field)
				row.Elem().Field(2).Set(field)

				fields := newFlatJSONFields(strictjson.Fields(row.Type().Elem()))
				got, ok := appendFlatJSONRow(nil, fields, row.UnsafePointer())
				if fields == nil || !ok {
					continue
				}
				shortcuts++
				if want, err := strictjson.Marshal(row.Interface()); err != nil || string(got) != string(want) {
					t.Errorf("%#v%s: got %s, want %s, %v", field, options, got, want, err)
				}
			}
		}
	}
	if shortcuts < 4*len(values) {
		t.Errorf("only %d rows took the shortcut, for %d values", shortcuts, len(values))
	}
}

func TestJSONRowEncoder_WritesFlatRowWithoutAllocating(t *testing.T) {
	row := &struct {
		User  string `csv:"user"`
		Score *float64
		At    time.Time
	}{User: "zoë", At: time.Unix(0, 1).UTC()}
	encoder := newJSONRowEncoder(reflect.TypeOf(*row), []string{"Score"}, nil)

	var text []byte
	allocations := testing.AllocsPerRun(10, func() { text = must.Get(encoder.encodeRow(unsafe.Pointer(row))) })
	if want := `{"user":"zoë","At":"1970-01-01T00:00:00.000000001Z"}`; string(text) != want || allocations > 0 {
		t.Errorf("got %s with %v allocations, want %s with none", text, allocations, want)
	}
}
