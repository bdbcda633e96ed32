package function

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
)

// During a rolling deploy, two builds of a function may be attached at once. Keyed values and results are matched by
// position, so builds whose columns differ must never work on the same job. A function's signature is a hash of these
// columns. Workers advertise it, and a plan requires the signature of the build that made the plan.
//
// A signature describes the data, and not the Go code. It ignores the names of types, and the record type, whose
// fields are matched by name. Plans store signatures, so changing how they are computed would strand running jobs.

// computeSignature returns the signature of a function of the given kind, such as "map", from its lists of columns.
func computeSignature(kind string, columnLists ...[]fieldColumn) string {
	description := []byte(kind)
	for _, columns := range columnLists {
		description = append(description, ';')
		for _, c := range columns {
			description = fmt.Appendf(description, "%q %s %s,", c.name, format.SQLTypeName(c.arrowType), c.jsonShape)
		}
	}
	return fmt.Sprintf("%x", sha256.Sum256(description))[:protocol.FunctionSignatureDigits]
}

// describeJSONShape describes the JSON that encoding/json writes for a type. A build that lacks a nested field would
// silently drop it when it combines values, so the shape is part of the signature. The map seen numbers the named
// types, which ends the recursion for types that contain themselves.
func describeJSONShape(t reflect.Type, seen map[reflect.Type]int) string {
	if strictjson.HasMarshaler(t) {
		return "custom"
	}
	if number, isNumber := numberCodecsByKind[t.Kind()]; isNumber {
		return format.SQLTypeName(number.arrowType)
	}
	if !slices.Contains([]reflect.Kind{reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map, reflect.Struct}, t.Kind()) {
		return t.Kind().String()
	}

	if n, isSeen := seen[t]; isSeen {
		return fmt.Sprint("#", n)
	}
	if t.Name() != "" {
		seen[t] = len(seen)
	}

	switch t.Kind() {
	case reflect.Pointer:
		return describeJSONShape(t.Elem(), seen)
	case reflect.Slice:
		return "[]" + describeJSONShape(t.Elem(), seen)
	case reflect.Array:
		return fmt.Sprintf("[%d]%s", t.Len(), describeJSONShape(t.Elem(), seen))
	case reflect.Map:
		return fmt.Sprintf("map[%s]%s", describeJSONShape(t.Key(), seen), describeJSONShape(t.Elem(), seen))
	}
	return describeJSONObject(t, seen)
}

// describeJSONObject is describeJSONShape for a struct. It sorts the fields, because JSON matches them by name.
func describeJSONObject(t reflect.Type, seen map[reflect.Type]int) string {
	typesByKey := map[string]reflect.Type{}
	for _, f := range reflect.VisibleFields(t) {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		isFlattened := f.Anonymous && name == "" && f.Type.Kind() == reflect.Struct
		if !f.IsExported() || isFlattened || name == "-" {
			continue
		}
		isQuoted := slices.Contains(strings.Split(options, ","), "string")
		typesByKey[fmt.Sprintf("%q %t", cmp.Or(name, f.Name), isQuoted)] = f.Type
	}

	var fields []string
	for _, key := range slices.Sorted(maps.Keys(typesByKey)) {
		fields = append(fields, key+" "+describeJSONShape(typesByKey[key], seen))
	}
	return "{" + strings.Join(fields, ",") + "}"
}
