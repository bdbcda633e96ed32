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
	extensionNameKey     = "ARROW:extension:name"
	extensionMetadataKey = "ARROW:extension:metadata"
)

// wkbExtensionName is the extension type of geometries.
const wkbExtensionName = "geoarrow.wkb"

// WithoutCoordinateSystem removes the coordinate system from a geometry field. It returns any other field unchanged.
func WithoutCoordinateSystem(f arrow.Field) arrow.Field {
	if isGeometry(f) {
		f.Metadata = arrow.NewMetadata([]string{extensionNameKey, extensionMetadataKey}, []string{wkbExtensionName, "{}"})
	}
	return f
}

// isGeometry reports whether a field has geometries as well-known binary (WKB), as DuckDB exports them.
func isGeometry(f arrow.Field) bool {
	name, _ := f.Metadata.GetValue(extensionNameKey)
	return name == wkbExtensionName && SQLTypeName(f.Type) == "BLOB"
}

// coordinateSystem returns the coordinate system of a geometry field, or nil if the field has none.
func coordinateSystem(f arrow.Field) any {
	var described struct{ CRS any }
	text, _ := f.Metadata.GetValue(extensionMetadataKey)
	_ = json.Unmarshal([]byte(text), &described) // an error just means that there is no coordinate system
	return described.CRS
}

// geoParquetMetadata returns the GeoParquet metadata that describes a schema's geometry columns, or "" if there are
// none.
func geoParquetMetadata(schema *arrow.Schema) string {
	columns := map[string]any{}
	primary := ""
	for _, f := range schema.Fields() {
		if !isGeometry(f) {
			continue
		}
		crs, _ := coordinateSystem(f).(map[string]any) // GeoParquet allows only PROJJSON, or null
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

// appendGeometryAsWKT appends a geometry as well-known text. Malformed bytes are written as a BLOB.
func appendGeometryAsWKT(b, wkb []byte) []byte {
	g := wkbToWKTConverter{unreadWKB: wkb, wkt: b}
	g.convertGeometry(true, 0)
	if g.isMalformed || len(g.unreadWKB) > 0 {
		return appendBlob(b, wkb, `\x`)
	}
	return g.wkt
}

// wkbToWKTConverter converts well-known binary (WKB) to well-known text (WKT), such as POINT (1 2). A geometry in WKB
// consists of a byte order, a type code, and then its coordinates or a counted list of its parts. After malformed data,
// the converter sets isMalformed and its text is meaningless.
type wkbToWKTConverter struct {
	unreadWKB, wkt []byte
	byteOrder      binary.ByteOrder
	isMalformed    bool
}

// These are the kinds of geometries that have a binary layout of their own.
const (
	wkbPoint      = 1
	wkbLineString = 2
	wkbPolygon    = 3
	wkbCollection = 7
)

var (
	wktTypeNames = []string{"POINT", "LINESTRING", "POLYGON", "MULTIPOINT", "MULTILINESTRING", "MULTIPOLYGON", "GEOMETRYCOLLECTION"}
	// wktDimensionSuffixes and coordinatesPerVertex are indexed by a geometry's type code divided by 1000.
	wktDimensionSuffixes = []string{" ", " Z ", " M ", " ZM "}
	coordinatesPerVertex = []int{2, 3, 3, 4}
)

// maxGeometryDepth limits how deeply collections are nested.
const maxGeometryDepth = 100

// readBytes returns the next n bytes, at most 8. Past the end of the data, it returns zeros.
func (c *wkbToWKTConverter) readBytes(n int) []byte {
	if len(c.unreadWKB) < n {
		c.isMalformed = true
		return make([]byte, n)
	}
	taken := c.unreadWKB[:n]
	c.unreadWKB = c.unreadWKB[n:]
	return taken
}

// convertGeometry converts one geometry. If named is false, it omits the type's name, as for the parts of a MULTI
// geometry.
func (c *wkbToWKTConverter) convertGeometry(named bool, depth int) {
	c.byteOrder = binary.LittleEndian
	if c.readBytes(1)[0] == 0 {
		c.byteOrder = binary.BigEndian
	}
	code := c.byteOrder.Uint32(c.readBytes(4))
	kind := code % 1000
	dimensionCode := code / 1000
	if kind < wkbPoint || kind > wkbCollection || dimensionCode > 3 || depth > maxGeometryDepth {
		c.isMalformed = true
		return
	}

	if named {
		c.wkt = append(append(c.wkt, wktTypeNames[kind-1]...), wktDimensionSuffixes[dimensionCode]...)
	}
	vertex := func() { c.convertVertex(coordinatesPerVertex[dimensionCode]) }
	switch start := len(c.wkt); kind {
	case wkbPoint:
		vertex()
		// WKB represents an empty point by coordinates that are all NaN.
		if len(bytes.Trim(c.wkt[start:], "nan ")) == 0 {
			c.wkt = append(c.wkt[:start], "EMPTY"...)
		} else if named {
			c.wkt = append(c.wkt[:start], "("+string(c.wkt[start:])+")"...)
		}
	case wkbLineString:
		c.convertList(vertex)
	case wkbPolygon:
		c.convertList(func() { c.convertList(vertex) })
	default:
		c.convertList(func() { c.convertGeometry(kind == wkbCollection, depth+1) })
	}
}

// convertList reads a count, and then converts that many items.
func (c *wkbToWKTConverter) convertList(item func()) {
	count := c.byteOrder.Uint32(c.readBytes(4))
	if count == 0 {
		c.wkt = append(c.wkt, "EMPTY"...)
		return
	}
	for separator := "("; count > 0 && !c.isMalformed; count, separator = count-1, ", " {
		c.wkt = append(c.wkt, separator...)
		item()
	}
	c.wkt = append(c.wkt, ')')
}

func (c *wkbToWKTConverter) convertVertex(dimensions int) {
	for i := range dimensions {
		if i > 0 {
			c.wkt = append(c.wkt, ' ')
		}
		c.wkt = bytes.TrimSuffix(appendFloat(c.wkt, math.Float64frombits(c.byteOrder.Uint64(c.readBytes(8))), 64, styleText), []byte(".0"))
	}
}
