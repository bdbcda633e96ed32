package function

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"math/big"
	"math/rand/v2"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

type (
	textOnlyLevel   int
	pointerJSONCode string
	zeroBelowFive   int
	ownObject       struct{ A, B int }
	unexportedBase  struct{ A, Base string }
)

func (l textOnlyLevel) MarshalText() ([]byte, error)    { return fmt.Appendf(nil, "level %d", l), nil }
func (c *pointerJSONCode) MarshalJSON() ([]byte, error) { return json.Marshal([]string{string(*c)}) }
func (z zeroBelowFive) IsZero() bool                    { return z < 5 }
func (o ownObject) MarshalJSON() ([]byte, error) {
	return fmt.Appendf(nil, "{\n \"sum\": %d }", o.A+o.B), nil
}

var fieldTypes = []reflect.Type{
	reflect.TypeFor[int](), reflect.TypeFor[uint8](), reflect.TypeFor[float32](), reflect.TypeFor[float64](), reflect.TypeFor[bool](),
	reflect.TypeFor[string](), reflect.TypeFor[[]byte](), reflect.TypeFor[[2]byte](), reflect.TypeFor[any](), reflect.TypeFor[json.Number](),
	reflect.TypeFor[json.RawMessage](), timeType, reflect.TypeFor[time.Duration](), reflect.TypeFor[big.Int](), reflect.TypeFor[net.IP](),
	reflect.TypeFor[netip.Addr](), reflect.TypeFor[textOnlyLevel](), reflect.TypeFor[pointerJSONCode](), reflect.TypeFor[zeroBelowFive](),
	reflect.TypeFor[ownObject](), reflect.TypeFor[map[textOnlyLevel]int](), reflect.TypeFor[struct{ ownObject }](),
}

// declaredStructs have what reflect.StructOf can't create: promoted methods, and embedded types that are unexported.
var declaredStructs = []reflect.Type{
	reflect.TypeFor[ownObject](),
	reflect.TypeFor[struct {
		ownObject
		C int
	}](),
	reflect.TypeFor[struct {
		*ownObject
		C int
	}](),
	reflect.TypeFor[struct {
		time.Time `json:"at"`
		C         int
	}](),
	reflect.TypeFor[struct {
		textOnlyLevel
		C int
	}](),
	reflect.TypeFor[struct {
		unexportedBase `json:"base"`
		A              int
	}](),
	reflect.TypeFor[struct {
		*unexportedBase
		A int
	}](),
}

func pick[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

func randomStructType(r *rand.Rand, depth int) reflect.Type {
	var fields []reflect.StructField
	for _, i := range r.Perm(6)[:1+r.IntN(4)] {
		f := reflect.StructField{Name: string(rune('A' + i)), Type: pick(r, fieldTypes...)}
		switch n := r.IntN(100); {
		case n < 30 && depth < 3:
			f.Type = randomStructType(r, depth+1)
			f.Anonymous = n < 22
		case n < 40:
			f.Type = pick(r, reflect.SliceOf(f.Type), reflect.MapOf(reflect.TypeFor[string](), f.Type))
		case n == 99:
			f.Type = pick(r, reflect.TypeFor[chan int](), reflect.TypeFor[map[float64]int](), reflect.TypeFor[[]func()]())
		}
		if r.IntN(4) == 0 {
			f.Type = reflect.PointerTo(f.Type)
		}
		if r.IntN(2) == 0 {
			name := pick(r, "", "", "", "-", "A", "a", "x", "y", "z z", "größe", "in €", "it's")
			f.Tag = reflect.StructTag(fmt.Sprintf("json:%q", name+pick(r, "", "", ",", ",omitempty", ",omitzero", ",string", ",string,omitempty")))
		}
		fields = append(fields, f)
	}
	return reflect.StructOf(fields)
}

// fillRandomly gives a value random content. Each part stays zero with the given probability.
func fillRandomly(r *rand.Rand, v reflect.Value, zeroShare float64) {
	v = reflect.NewAt(v.Type(), v.Addr().UnsafePointer()).Elem() // settable even if it is unexported
	examples := []any{
		time.Unix(1_700_000_000, 123456789).In(time.FixedZone("", 3600)), *big.NewInt(1 << 62), net.IPv4(10, 0, 0, 1),
		netip.IPv6Loopback(), json.Number("1.50"), json.RawMessage("[1,\n\"\\ufffd\"]"),
	}
	example := slices.IndexFunc(examples, func(e any) bool { return reflect.TypeOf(e) == v.Type() })
	switch {
	case r.Float64() < zeroShare:
	case example >= 0:
		v.Set(reflect.ValueOf(examples[example]))
	case v.CanInt(), v.CanUint():
		v.Set(reflect.ValueOf(5 + r.IntN(100)).Convert(v.Type()))
	case v.CanFloat():
		v.SetFloat(pick(r, 1, 0.1, 1e21, -1e-7))
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.Kind() == reflect.String, v.Kind() == reflect.Interface:
		v.Set(reflect.ValueOf(pick(r, "a", "<é>\n\"", "\ufffd", `\ufffd`)).Convert(v.Type()))
	case v.Kind() == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fillRandomly(r, v.Elem(), zeroShare)
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 2, 2))
		fillRandomly(r, v.Index(0), zeroShare)
	case v.Kind() == reflect.Array:
		fillRandomly(r, v.Index(0), zeroShare)
	case v.Kind() == reflect.Map:
		element := reflect.New(v.Type().Elem()).Elem()
		fillRandomly(r, element, zeroShare)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.Zero(v.Type().Key()), element)
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			fillRandomly(r, v.Field(i), zeroShare)
		}
	}
}

// encodeAsResult returns the JSON that a job writes for a pointer to a struct. Package reflect can't instantiate Map, so
// this fills the columns itself.
func encodeAsResult(t *testing.T, value reflect.Value, columns []fieldColumn) []byte {
	if structType := value.Type().Elem(); needsJSONRows(structType) {
		columns = []fieldColumn{newJSONRowColumn(structType, &attemptState{Attempt: &processor.Attempt{}, step: &workpb.FunctionStep{}})}
	}
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema(toArrowFields(columns), nil))
	for i, c := range columns {
		if err := c.appendValue(b.Field(i), unsafe.Add(value.UnsafePointer(), c.structOffset)); err != nil {
			t.Fatalf("%v: %v", value.Type(), err)
		}
	}
	return format.FormatJSONLines(b.NewRecordBatch())
}

func decodeJSON(text []byte) (v any) {
	must.Do(json.Unmarshal(text, &v))
	return v
}

func TestJSONResult_MatchesEncodingJSONForRandomTypes(t *testing.T) {
	const randomTypes = 1500
	accepted := map[bool]int{}
	for seed := range randomTypes + len(declaredStructs) {
		r := rand.New(rand.NewPCG(uint64(seed), 0))
		structType := randomStructType(r, 0)
		if seed >= randomTypes {
			structType = declaredStructs[seed-randomTypes]
		}
		columns, err := resultColumns(structType)
		if err != nil {
			continue
		}
		accepted[needsJSONRows(structType)]++

		for _, zeroShare := range []float64{0, 0.2, 0.5, 1} {
			value := reflect.New(structType)
			fillRandomly(r, value.Elem(), zeroShare)
			want := must.Get(json.Marshal(value.Interface()))
			got := encodeAsResult(t, value, columns)
			if !reflect.DeepEqual(decodeJSON(got), decodeJSON(want)) || bytes.Count(got, []byte("\n")) != 1 {
				t.Fatalf("seed %d, %v:\ngot  %swant %s", seed, structType, got, want)
			}
			if zeroShare == 0 && !strictjson.HasMarshaler(structType) {
				checkColumnForEachKey(t, structType, columns, decodeJSON(want).(map[string]any))
			}
		}
	}
	if accepted[false] < randomTypes/30 || accepted[true] < randomTypes/2 {
		t.Errorf("only %d types were written as columns, and %d as JSON rows", accepted[false], accepted[true])
	}
}

// checkColumnForEachKey checks that Parquet and SQL get the fields that encoding/json has written for a full value.
func checkColumnForEachKey(t *testing.T, structType reflect.Type, columns []fieldColumn, object map[string]any) {
	var keys []string
	for _, f := range strictjson.Fields(structType) {
		keys = append(keys, f.Key)
	}
	slices.Sort(keys)
	if want := slices.Sorted(maps.Keys(object)); !slices.Equal(keys, want) || len(columns) != len(want) {
		t.Fatalf("%v has the keys %q and the columns %q, want %q", structType, keys, columnNames(columns), want)
	}
	if names := strings.ToLower(strings.Join(columnNames(columns), "\n")); len(slices.Compact(slices.Sorted(strings.SplitSeq(names, "\n")))) != len(columns) {
		t.Fatalf("%v has the ambiguous columns %q", structType, columnNames(columns))
	}
}

func TestResultType_IsRefusedIfJSONWouldLoseIt(t *testing.T) {
	type stamped struct {
		ID        int
		time.Time `json:"at"`
	}
	for structType, want := range map[reflect.Type]string{
		reflect.TypeFor[stamped]():                           "embeds time.Time",
		reflect.TypeFor[struct{ stamped }]():                 "embeds time.Time",
		reflect.TypeFor[struct{ C chan int }]():              "no form for chan int",
		reflect.TypeFor[struct{ In []struct{ F func() } }](): "no form for func()",
		reflect.TypeFor[struct{ M map[bool]int }]():          "no form for map[bool]int",
		reflect.TypeFor[struct{ Id, ID int }]():              "two fields for the column",
	} {
		if _, err := resultColumns(structType); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v: got %v, want %q", structType, err, want)
		}
	}
}
