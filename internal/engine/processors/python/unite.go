package python

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Unite is the step that converts the undeclared results of all batches to records of one
// schema. Columns match by name, and get a type that holds the values of every batch. If there
// are several parts, it opens each twice.
func Unite(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if len(in.Parts) == 0 {
		return nil
	}
	if in.Parts[0].Records != nil {
		return uniteTables(ctx, a, in, out)
	}
	var all shape
	parts := make([]processor.Part, len(in.Parts))
	for i, part := range in.Parts {
		rows, err := openRows(ctx, part, &all)
		if err != nil {
			return err
		}
		open := func(context.Context) (io.ReadCloser, error) { return rows, nil }
		if len(parts) == 1 { // it may be a pipe
			defer rows.Close()
			rows = io.NopCloser(rows)
		} else {
			rows.Close()
			open = func(ctx context.Context) (io.ReadCloser, error) { return openRows(ctx, part, &shape{}) }
		}
		parts[i] = processor.Part{Offset: -1, Bytes: part.Bytes, Open: open}
	}
	request, text := readAs(all.columns(), a.TimeZone)
	request.Threads, request.Skip, request.Count, text.Parts = a.Threads, a.Skip, a.Read, parts
	return request.Copy(ctx, text, out)
}

// openRows opens the results of one batch, and adds their shape to all.
func openRows(ctx context.Context, part processor.Part, all *shape) (io.ReadCloser, error) {
	text, err := part.Open(ctx)
	if err != nil {
		return nil, err
	}
	rows, own := bufio.NewReader(text), &shape{}
	line, err := rows.ReadBytes('\n')
	if err == nil {
		err = json.Unmarshal(line, own)
	}
	if err == nil {
		all.unite(own, 0)
		err = all.checkColumns()
	}
	if err != nil {
		text.Close()
		return nil, fmt.Errorf("unite the results of a Python function: %w", err)
	}
	return format.Text{Reader: rows, Closer: text, Start: -1}, nil
}

// columns returns the columns for rows of this shape.
func (s *shape) columns() []*workpb.Column {
	if len(s.Fields) == 0 { // all results are empty dicts, and a table needs a column
		return []*workpb.Column{{Name: "json", Type: "VARCHAR"}}
	}
	keys := make([]arrow.Field, len(s.Fields))
	for i, f := range s.Fields {
		keys[i] = arrow.Field{Name: f.Name, Type: arrow.Null}
	}
	var columns []*workpb.Column
	for i, name := range format.Distinct(arrow.NewSchema(keys, nil)) {
		columns = append(columns, &workpb.Column{Name: name, Member: &s.Fields[i].Name, Type: s.Fields[i].typeName()})
	}
	return columns
}
