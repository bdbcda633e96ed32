package sql

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/processor"
)

// parquet runs the query over rows of Parquet files, which DuckDB reads by
// their paths. Whether they are still what was planned is checked before and after.
func (r *run) parquet(ctx context.Context) error {
	query, err := r.union(r.virtual())
	if err != nil {
		return err
	}
	err = r.with(ctx, kind{files: true, folder: r.in.Folder}, func(i *instance) error {
		if err := i.define(ctx, query); err != nil {
			return err
		}
		return r.query(ctx, i)
	})
	for _, part := range r.in.Parts {
		if changed := part.Check(); changed != nil {
			return changed
		}
		r.read(part.ToRow-part.FromRow, part.Bytes)
	}
	return err
}

// rowNumber is DuckDB's name for the number of a row in its file.
const rowNumber = "file_row_number"

// misnumbered says that parts of files are to be read that have a column of that name: by
// it DuckDB would tell their rows.
func (r *run) misnumbered() bool {
	named := func(c *pb.Column) bool { return strings.EqualFold(c.GetName(), rowNumber) }
	return slices.ContainsFunc(r.in.Parts, func(p processor.Part) bool { return !p.Whole }) && slices.ContainsFunc(r.in.Columns, named)
}

// union is a query for the rows of all parts, in source order. Neighbouring
// whole files are read as one list. The virtual columns are those that follow
// from where a file lies: filename, and what folders are named after.
func (r *run) union(virtual []string) (string, error) {
	var selects []string
	for parts := r.in.Parts; len(parts) > 0; {
		n := 1
		for parts[0].Whole && n < len(parts) && parts[n].Whole {
			n++
		}
		next, err := r.files(parts[:n], virtual)
		if err != nil {
			return "", err
		}
		selects = append(selects, next)
		parts = parts[n:]
	}
	return strings.Join(selects, " UNION ALL "), nil
}

// files is a query for the rows of whole files, or of one part.
func (r *run) files(parts []processor.Part, virtual []string) (string, error) {
	paths := make([]string, len(parts))
	for i, part := range parts {
		if err := part.Check(); err != nil { // DuckDB would block on a pipe
			return "", err
		}
		paths[i] = part.Name
		if part.Path != nil {
			var err error
			if paths[i], err = part.Path(); err != nil {
				return "", err
			}
		}
	}
	var list, schema []string
	for _, c := range r.columns {
		name := duckdb.QuoteName(c.GetName())
		if slices.Contains(virtual, c.GetName()) {
			list = append(list, fmt.Sprintf("CAST(%s AS %s) AS %s", virtualValue(c.GetName(), parts), c.GetType(), name))
			continue
		}
		list = append(list, fmt.Sprintf("CAST(%s AS %s) AS %[1]s", name, c.GetType()))
		schema = append(schema, schemaEntry(c))
	}
	options, where := "hive_partitioning = false", ""
	if r.in.Mixed {
		options += ", schema = MAP {" + strings.Join(schema, ", ") + "}"
	}
	if !parts[0].Whole {
		where = fmt.Sprintf(" WHERE %s >= %d AND %[1]s < %[3]d", rowNumber, parts[0].FromRow, parts[0].ToRow)
	}
	return fmt.Sprintf("SELECT %s FROM read_parquet(%s, %s)%s", strings.Join(list, ", "), pathList(paths), options, where), nil
}

// pathList is a list of files as DuckDB reads them, none of them a pattern.
func pathList(paths []string) string {
	quoted := make([]string, len(paths))
	for i, path := range paths {
		quoted[i] = duckdb.QuoteString(literally.Replace(path))
	}
	return "[" + strings.Join(quoted, ", ") + "]"
}

var literally = strings.NewReplacer("[", "[[]", "*", "[*]", "?", "[?]")

// schemaEntry has each file's values of a column cast to its type, and NULL
// where a file has none.
func schemaEntry(c *pb.Column) string {
	name := duckdb.QuoteString(c.GetName())
	return fmt.Sprintf("%s: {name: %[1]s, type: %s, default_value: NULL}", name, duckdb.QuoteString(c.GetType()))
}
