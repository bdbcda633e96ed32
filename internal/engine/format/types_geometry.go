package format

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"math"

	"github.com/apache/arrow-go/v18/arrow"
)

// These metadata keys describe a field's extension type. Arrow's library leaves them in the metadata if it doesn't
// know the type.
const (
	extensionKey         = "ARROW:extension:name"
	extensionMetadataKey = "ARROW:extension:metadata"
)

// wkbExtension is the extension type of geometries.
const wkbExtension = "geoarrow.wkb"

// BareGeometry removes the coordinate system from a geometry field. It returns any other field unchanged.
func BareGeometry(f arrow.Field) arrow.Field {
	if isGeometry(f) {
		f.Metadata = arrow.NewMetadata([]string{extensionKey, extensionMetadataKey}, []string{wkbExtension, "{}"})
	}
	return f
}

// isGeometry reports whether a field has geometries as well-known binary (WKB), as DuckDB exports them.
func isGeometry(f arrow.Field) bool {
	name, _ := f.Metadata.GetValue(extensionKey)
	return name == wkbExtension && TypeName(f.Type) == "BLOB"
}

// crsOf returns the coordinate system of a geometry field, or nil if the field has none.
func crsOf(f arrow.Field) any {
	var described struct{ CRS any }
	text, _ := f.Metadata.GetValue(extensionMetadataKey)
	_ = json.Unmarshal([]byte(text), &described) // an error just means that there is no coordinate system
	return described.CRS
}

// geoMetadata returns the GeoParquet metadata that describes a schema's geometry columns, or "" if there are none.
func geoMetadata(schema *arrow.Schema) string {
	columns := map[string]any{}
	primary := ""
	for _, f := range schema.Fields() {
		if !isGeometry(f) {
			continue
		}
		crs, _ := crsOf(f).(map[string]any) // GeoParquet allows only PROJJSON, or null
		columns[f.Name] = map[string]any{"encoding": "WKB", "geometry_types": []string{}, "crs": crs}
		if len(columns) == 1 {
			primary = f.Name
		}
	}
	if len(columns) == 0 {
		return ""
	}
	// This can't fail, because the values came from JSON.
	text, _ := json.Marshal(map[string]any{"version": "1.0.0", "primary_column": primary, "columns": columns})
	return string(text)
}

// appendGeometry appends a geometry as well-known text. Malformed bytes are written as a BLOB.
func appendGeometry(b, wkb []byte) []byte {
	g := geometryText{in: wkb, out: b}
	g.geometry(true, 0)
	if g.broken || len(g.in) > 0 {
		return appendBlob(b, wkb, `\x`)
	}
	return g.out
}

// geometryText converts well-known binary to well-known text.
type geometryText struct {
	in, out []byte
	order   binary.ByteOrder
	broken  bool
}

// These are the kinds of geometries that have a binary layout of their own.
const (
	wkbPoint      = 1
	wkbLineString = 2
	wkbPolygon    = 3
	wkbCollection = 7
)

var (
	geometryKinds = []string{"POINT", "LINESTRING", "POLYGON", "MULTIPOINT", "MULTILINESTRING", "MULTIPOLYGON", "GEOMETRYCOLLECTION"}
	// dimensionNames and dimensions are indexed by a geometry's type code divided by 1000.
	dimensionNames = []string{" ", " Z ", " M ", " ZM "}
	dimensions     = []int{2, 3, 3, 4}
)

// maxGeometryDepth limits how deeply collections are nested.
const maxGeometryDepth = 100

// take returns the next n bytes, at most 8. Past the end of the data, it returns zeros.
func (g *geometryText) take(n int) []byte {
	if len(g.in) < n {
		g.broken = true
		return make([]byte, n)
	}
	taken := g.in[:n]
	g.in = g.in[n:]
	return taken
}

// geometry converts one geometry. If named is false, it omits the type's name, as for the parts of a MULTI
// geometry.
func (g *geometryText) geometry(named bool, depth int) {
	g.order = binary.LittleEndian
	if g.take(1)[0] == 0 {
		g.order = binary.BigEndian
	}
	code := g.order.Uint32(g.take(4))
	kind := code % 1000
	extra := code / 1000
	if kind < wkbPoint || kind > wkbCollection || extra > 3 || depth > maxGeometryDepth {
		g.broken = true
		return
	}
	if named {
		g.out = append(append(g.out, geometryKinds[kind-1]...), dimensionNames[extra]...)
	}
	vertex := func() { g.vertex(dimensions[extra]) }
	switch start := len(g.out); kind {
	case wkbPoint:
		vertex()
		if len(bytes.Trim(g.out[start:], "nan ")) == 0 {
			g.out = append(g.out[:start], "EMPTY"...)
		} else if named {
			g.out = append(g.out[:start], "("+string(g.out[start:])+")"...)
		}
	case wkbLineString:
		g.list(vertex)
	case wkbPolygon:
		g.list(func() { g.list(vertex) })
	default:
		g.list(func() { g.geometry(kind == wkbCollection, depth+1) })
	}
}

// list reads a count, and then converts that many items.
func (g *geometryText) list(item func()) {
	count := g.order.Uint32(g.take(4))
	if count == 0 {
		g.out = append(g.out, "EMPTY"...)
		return
	}
	for before := "("; count > 0 && !g.broken; count, before = count-1, ", " {
		g.out = append(g.out, before...)
		item()
	}
	g.out = append(g.out, ')')
}

func (g *geometryText) vertex(dimensions int) {
	for i := range dimensions {
		if i > 0 {
			g.out = append(g.out, ' ')
		}
		g.out = bytes.TrimSuffix(appendFloat(g.out, math.Float64frombits(g.order.Uint64(g.take(8))), 64, plain), []byte(".0"))
	}
}
