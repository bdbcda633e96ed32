package sql

import (
	"context"
	"encoding/base64"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// DuckDB reads the data files of a Delta or Iceberg table as plain Parquet. This file generates the SQL that applies
// the table's metadata on top: it filters out deleted rows, supplies the values that only the table's log contains, and
// maps the names and types in each file to those of the table's current schema.

// loadLakehouseMetadata loads the column mapping and the deleted rows for each file of a Delta or Iceberg table. It
// returns a copy of the input with this information.
func (r *queryRun) loadLakehouseMetadata(ctx context.Context, in processor.Input) (processor.Input, error) {
	reads, ctx := errgroup.WithContext(ctx)
	reads.SetLimit(max(r.attempt.Threads, 1))
	if isRemote(in) {
		reads.SetLimit(bucket.DefaultConcurrency)
	}

	in.Parts = slices.Clone(in.Parts)
	for i, part := range in.Parts {
		if part.ResolveLakehouseFile != nil {
			reads.Go(func() (err error) { in.Parts[i], err = part.ResolveLakehouseFile(ctx); return err })
		}
	}
	return in, reads.Wait()
}

// hasFileDuckDBCannotRead reports whether a table has a file that only Millrace's own reader can read.
func hasFileDuckDBCannotRead(in processor.Input) bool {
	return slices.ContainsFunc(in.Parts, func(p processor.Part) bool {
		return p.Lakehouse != nil && p.Lakehouse.Mapping.IsUnreadableByDuckDB
	})
}

// maxDeletionBitmapBits is the length of the longest bit string that DuckDB can index.
const maxDeletionBitmapBits = math.MaxInt32

// canShareScan reports whether the file `next` can join the scan that ends with the file `last`. The bits
// argument is the sum of deletionBitmapBits for the scan's files so far.
func canShareScan(last, next processor.Part, bits int64) bool {
	if !last.IsWholeFile || !next.IsWholeFile {
		return false
	}
	if last.Lakehouse == nil {
		return true
	}
	return last.Lakehouse.Mapping == next.Lakehouse.Mapping && bits+deletionBitmapBits(next) <= maxDeletionBitmapBits
}

// deletionBitmapBits returns the maximum number of bits that a part adds to the bit string of deleted rows in
// deletedRowFilterSQL.
func deletionBitmapBits(p processor.Part) int64 {
	if p.Lakehouse == nil || p.Lakehouse.DeletedRows.Count() == 0 {
		return 0
	}
	return p.ToRow - p.FromRow
}

// perFileValueSQL returns a SQL expression that picks one of the values, depending on which file a row comes from. The
// `file` argument is an expression for the number of that file.
func perFileValueSQL(values []string, file string) string {
	return fmt.Sprintf("([%s])[%s]", strings.Join(values, ", "), file)
}

// deletedRowFilterSQL returns a SQL condition that filters out the deleted rows of the parts, or "" if no row is
// deleted. The condition looks each row up in a single bit string. For each part, the string covers the rows from the
// first deleted row to the last. For example, if one file has deleted its rows 5 and 7 and the next its row 2, the
// string is 101 followed by 1. A row's bit is at its row number plus its file's shift, here -5 and 1.
func deletedRowFilterSQL(parts []processor.Part, file string) string {
	var bits []byte
	var firsts, lasts, shifts []string
	used := int64(0)
	for _, p := range parts {
		first := int64(0)
		last := int64(-1)
		if p.Lakehouse != nil {
			for row := range p.Lakehouse.DeletedRows.Between(p.FromRow, p.ToRow) {
				if last < 0 {
					first = row
				}
				last = row
				at := used + last - first
				bits = append(bits, make([]byte, int(at/8)+1-len(bits))...)
				bits[at/8] |= 0x80 >> (at % 8)
			}
		}

		firsts = append(firsts, strconv.FormatInt(first, 10))
		lasts = append(lasts, strconv.FormatInt(last, 10))
		shifts = append(shifts, strconv.FormatInt(used-first, 10))
		used = used + last + 1 - first
	}
	if used == 0 {
		return ""
	}

	return fmt.Sprintf(
		"CASE WHEN %s BETWEEN %s AND %s THEN get_bit(CAST(from_base64('%s') AS BIT), CAST(%[1]s + %[5]s AS INTEGER)) = 0 ELSE true END",
		rowNumberColumn, perFileValueSQL(firsts, file), perFileValueSQL(lasts, file),
		base64.StdEncoding.EncodeToString(bits), perFileValueSQL(shifts, file))
}

// lakehouseColumnSQL returns a SQL expression that reads one column of a Delta or Iceberg table from the given parts.
// All parts must have the same column mapping. The caller must cast the expression to the column's type.
func lakehouseColumnSQL(parts []processor.Part, column, file string) string {
	m := parts[0].Lakehouse.Mapping.Column(column)
	if _, inLog := parts[0].Lakehouse.ConstantsByColumn[m.Name]; !inLog {
		return columnMappingSQL(m, duckdb.QuoteName(m.FileFieldName))
	}

	values := make([]string, len(parts))
	for i, part := range parts {
		values[i] = "NULL"
		if part.Lakehouse.ConstantsByColumn[m.Name] != nil {
			values[i] = duckdb.QuoteString(*part.Lakehouse.ConstantsByColumn[m.Name])
		}
	}
	return perFileValueSQL(values, file)
}

// timestampConversionSQL maps each timestamp type to a SQL expression that converts any other timestamp to that type.
// Unlike a cast, the expression ignores the job's time zone. That matters because Spark often stores UTC instants
// without a zone.
var timestampConversionSQL = map[string]string{
	textreader.TimestampTZ: "make_timestamptz(epoch_us(%s))",
	"TIMESTAMP":            "make_timestamp(epoch_us(%s))",
	"TIMESTAMP_NS":         "make_timestamp_ns(epoch_ns(%s))",
}

// columnMappingSQL returns a SQL expression that renames the nested fields of a stored value, at every depth, to their
// names in the table's schema. DuckDB's option `schema` can't do that, because it matches field IDs only for whole
// columns.
func columnMappingSQL(m processor.FieldMapping, value string) string {
	member := func(of, name string) string {
		return fmt.Sprintf("struct_extract(%s, %s)", of, duckdb.QuoteString(name))
	}
	// Nested lambdas can share this name, because an inner lambda never needs the outer element.
	const element = `"element/"`

	switch {
	case m.IsMissing():
		return fmt.Sprintf("CAST(NULL AS %s)", m.Type)
	case isStoredAsIs(m):
		return value
	case m.NestedKind == "LIST":
		return fmt.Sprintf("list_transform(%s, lambda %s: %s)", value, element, columnMappingSQL(m.Children[0], element))
	case m.NestedKind == "MAP":
		return fmt.Sprintf("map_from_entries(list_transform(map_entries(%s), lambda %s: struct_pack(key := %s, value := %s)))",
			value, element, columnMappingSQL(m.Children[0], member(element, "key")), columnMappingSQL(m.Children[1], member(element, "value")))
	case m.NestedKind == "STRUCT":
		var members []string
		for _, child := range m.Children {
			members = append(members, duckdb.QuoteName(child.Name)+" := "+columnMappingSQL(child, member(value, child.FileFieldName)))
		}
		return fmt.Sprintf("CASE WHEN %s IS NOT NULL THEN struct_pack(%s) END", value, strings.Join(members, ", "))
	// DuckDB evaluates the typeof test while planning. If the file already has the right type, only the plain
	// column remains, so DuckDB can still use its statistics to skip row groups.
	case timestampConversionSQL[m.Type] != "":
		converted := fmt.Sprintf(timestampConversionSQL[m.Type], value)
		return fmt.Sprintf("CASE WHEN typeof(%s) = '%s' THEN CAST(%[1]s AS %[2]s) ELSE %s END", value, m.Type, converted)
	case m.FileFieldType == "BLOB" && m.Type == "VARCHAR": // use decode, because a cast would escape non-ASCII bytes
		return "decode(" + value + ")"
	case m.Type == "BLOB":
		return "encode(" + value + ")"
	}
	return value
}

// isStoredAsIs reports whether a file stores a field with the same names and types as the table.
func isStoredAsIs(m processor.FieldMapping) bool {
	if m.NestedKind == "" {
		// A timestamp is never treated as matching, because Arrow and DuckDB disagree on whether timestamps in old
		// files have a time zone.
		return m.FileFieldType == m.Type && timestampConversionSQL[m.Type] == ""
	}
	for i, child := range m.Children {
		isRenamed := m.NestedKind == "STRUCT" && child.FileFieldName != child.Name
		if child.FileFieldIndex != i || isRenamed || !isStoredAsIs(child) {
			return false
		}
	}
	return true // extra members at the end don't matter, because a cast drops them
}
