package derive

import (
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/reader"
)

// plainTypes cross from one query to another as Arrow columns, unharmed.
var plainTypes = map[string]bool{
	"BOOLEAN": true, "TINYINT": true, "SMALLINT": true, "INTEGER": true, "BIGINT": true,
	"UTINYINT": true, "USMALLINT": true, "UINTEGER": true, "UBIGINT": true,
	"FLOAT": true, "DOUBLE": true, "VARCHAR": true, "BLOB": true, "DATE": true,
	"TIMESTAMP": true, "TIMESTAMP WITH TIME ZONE": true, "TIMESTAMP_S": true,
	"TIMESTAMP_MS": true, "TIMESTAMP_NS": true,
}

// textTypes have no like in Arrow, but their text gives the same value back.
var textTypes = map[string]bool{
	"HUGEINT": true, "UHUGEINT": true, "BIGNUM": true, "UUID": true, "BIT": true,
	"TIME": true, "TIME_NS": true, "TIME WITH TIME ZONE": true, "INTERVAL": true, "JSON": true,
}

// wireType is the type in which values of a type cross from one query to
// another. It answers false for a type that can't cross unharmed.
func wireType(t string) (string, bool) {
	switch t = strings.TrimSpace(t); {
	case strings.HasSuffix(t, "]"):
		return wireList(t)
	case plainTypes[t], strings.HasPrefix(t, "DECIMAL("):
		return t, true
	case textTypes[t], strings.HasPrefix(t, "ENUM("):
		return "VARCHAR", true
	case strings.HasPrefix(t, "STRUCT("), strings.HasPrefix(t, "MAP("):
		return wireFields(t)
	default:
		return "", false
	}
}

func wireList(t string) (string, bool) {
	open := strings.LastIndexByte(t, '[')
	element, ok := wireType(t[:open])
	return element + t[open:], ok && !isEnum(t)
}

func wireFields(t string) (string, bool) {
	ok := !strings.Contains(t, "ENUM(")
	wire := inFields(t, func(of string) string {
		crossing, crosses := wireType(of)
		ok = ok && crosses
		return crossing
	})
	return wire, ok
}

// inFields changes the types of a struct's fields, or those of a map. A field without a
// name has none: it can't be spelt in a cast.
func inFields(t string, change func(string) string) string {
	kind, inner, _ := strings.Cut(strings.TrimSuffix(t, ")"), "(")
	parts, _ := reader.SplitTypes(inner)
	for i, part := range parts {
		if kind != "STRUCT" {
			parts[i] = change(part)
			continue
		}
		_, of := reader.CutName(part)
		parts[i] = strings.TrimSpace(strings.TrimSpace(strings.TrimSuffix(part, of)) + " " + change(of))
	}
	return kind + "(" + strings.Join(parts, ", ") + ")"
}

// shownType is the type in which values of a type leave the last query: their text, where
// Arrow has nothing like them.
func shownType(t string) string {
	switch t = strings.TrimSpace(t); {
	case strings.HasSuffix(t, "]"):
		open := strings.LastIndexByte(t, '[')
		return shownType(t[:open]) + t[open:]
	case t == "BIT", t == "BIGNUM", t == "TIME WITH TIME ZONE", strings.HasPrefix(t, "UNION("):
		return "VARCHAR"
	case strings.HasPrefix(t, "STRUCT("), strings.HasPrefix(t, "MAP("):
		return inFields(t, shownType)
	}
	return t
}

// isEnum says whether the elements of a list are of an ENUM. DuckDB can't write
// the tree of a cast to such a type.
func isEnum(t string) bool { return strings.HasPrefix(t, "ENUM(") }

// wired are columns as they cross.
func wired(columns []*pb.Column) ([]*pb.Column, error) {
	out := make([]*pb.Column, len(columns))
	for i, c := range columns {
		t, ok := wireType(c.GetType())
		if !ok {
			return nil, fmt.Errorf("values of type %s can't be carried from batch to batch", c.GetType())
		}
		out[i] = &pb.Column{Name: c.GetName(), Type: t}
	}
	return out, nil
}

// castList are columns of a table cast from one type to another, as a select
// list.
func castList(from, to []*pb.Column) string {
	items := make([]string, len(from))
	for i, c := range from {
		name := quote(c.GetName())
		items[i] = name
		if to[i].GetType() != c.GetType() {
			items[i] = fmt.Sprintf("CAST(%s AS %s) AS %s", name, to[i].GetType(), name)
		}
	}
	return strings.Join(items, ", ")
}

func sameTypes(a, b []*pb.Column) bool {
	for i := range a {
		if a[i].GetType() != b[i].GetType() {
			return false
		}
	}
	return len(a) == len(b)
}
