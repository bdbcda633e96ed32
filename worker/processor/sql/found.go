package sql

import (
	"bytes"
	"context"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// found runs the query over text of which nobody knows how it is written: what a
// program wrote. DuckDB looks at all of it, so that its columns have types that
// every value fits.
func (r *run) found(ctx context.Context) error {
	k := kind{text: true, bytes: r.size()}
	return r.with(ctx, k, func(i *instance) error {
		json := r.in.Format == pb.Format_FORMAT_JSON
		if !json {
			r.in.Csv = format.Written()
		}
		g, err := r.gather(ctx, i.mem, r.in.Parts)
		if err != nil {
			return err
		}
		return r.overFound(ctx, i, g)
	})
}

// overFound runs the query over the gathered text. Where DuckDB can't tell how that is
// written, it is without the records that no CSV has.
func (r *run) overFound(ctx context.Context, i *instance, g *gatheredText) error {
	if len(bytes.TrimSpace(g.mem.Bytes())) == 0 {
		return r.empty(ctx)
	}
	t, err := r.sniffed(ctx, i, g)
	if err != nil && g.dialect != nil {
		if bad := scanCSV(g, len(g.outputs()[0].names), r.in.MaxRecordBytes); len(bad) > 0 {
			r.gaps.Store(true)
			if err := r.cutOut(g, bad); err != nil {
				return err
			}
			return r.overFound(ctx, i, g)
		}
	}
	if err != nil {
		return err
	}
	relations := []relation{*t}
	if err = r.querying(ctx, i, relations, ""); isBad(err) {
		err = r.without(ctx, i, relations, g, err)
	}
	if isBad(err) {
		return r.refusal(ctx, i, err)
	}
	return err
}

// nothing runs the query where there are no records, and nobody knows which columns
// they would have. A micro-batch on its own has no answer then; a query that reads all
// as one batch is known by what makes batch its input before.
func (r *run) nothing(ctx context.Context) error {
	switch {
	case len(r.q.before) == 0:
		return nil
	case r.q.sql == Table:
		return r.write(processor.None(arrow.NewSchema(nil, nil)))
	}
	r.columns = []*pb.Column{{Name: "column0", Type: "VARCHAR"}}
	if r.in.Format == pb.Format_FORMAT_JSON {
		r.columns = []*pb.Column{{Name: "json", Type: "JSON"}}
	}
	if err := r.empty(ctx); err != nil {
		return processor.Fatal("the previous stage wrote no records, so its columns are unknown: declare them (columns: id BIGINT, name VARCHAR). %s", strings.TrimSpace(err.Error()))
	}
	return nil
}

// sniffed finds how the gathered text is written. Where columns were declared, they
// are those.
func (r *run) sniffed(ctx context.Context, i *instance, g *gatheredText) (*relation, error) {
	comma, quote := ",", `"` // what CSV means for programs
	s := Sniffing{MaxRecordBytes: r.in.MaxRecordBytes, Csv: &pb.Csv{Delimiter: &comma, Quote: &quote, Escape: &quote}}
	csv, columns, err := r.sniffedAs(ctx, i, g, s)
	if err != nil {
		return nil, err
	}
	if len(r.columns) == 0 {
		r.columns = columns
	}
	if csv.GetHeader() {
		r.in.Columns = columns // which may have another order than those that were declared
	}
	t := r.relation(r.in.Parts, csv, i.mem.Path())
	return &t, nil
}

// sniffedAs is the dialect and the columns of the gathered text, from which headers that
// come again are cut first: they would make text of every column.
func (r *run) sniffedAs(ctx context.Context, i *instance, g *gatheredText, s Sniffing) (*pb.Csv, []*pb.Column, error) {
	if r.in.Format == pb.Format_FORMAT_JSON {
		csv, columns, err := sniffJSON(ctx, i.db, []string{i.mem.Path()}, false, -1, s)
		if err != nil {
			if n := malformed(ctx, i.db, i.mem.Path(), r.in.MaxRecordBytes); n > 0 {
				line := lineOf(g.mem.Bytes(), nil, n)
				err = processor.Fatal("the previous stage wrote no JSON object in line %d: %q", line, shown(g.mem.Bytes(), line))
			}
		}
		return csv, columns, err
	}
	if bytes.IndexByte(g.mem.Bytes(), '\r') >= 0 { // some lines may end so, and some not
		g.drop(g.mem.Bytes())
		g.csv = withNewline(g.csv, "\n")
	}
	outputs := g.outputs()
	header, err := r.headed(ctx, outputs, s)
	if err != nil {
		return nil, nil, err
	}
	if len(r.columns) > 0 {
		s.Csv.Skip = new(uint32) // lines with fewer fields are no title
	}
	if s.Csv.Header = header; s.Csv.GetHeader() && len(outputs) > 1 {
		g.cut(repeated(outputs))
	}
	if err := g.mem.Seal(); err != nil {
		return nil, nil, err
	}
	csv, columns, err := sniffCSV(ctx, i.db, i.mem.Path(), g.mem.Bytes(), s)
	if err == nil && header == nil && !csv.GetHeader() && outputs[0].first >= len(outputs[0].text) && !slices.ContainsFunc(columns, valued) {
		named := true
		s.Csv.Header = &named
		csv, columns, err = sniffCSV(ctx, i.db, i.mem.Path(), g.mem.Bytes(), s)
	}
	if err != nil && len(r.columns) > 0 { // what doesn't fit them is told of one record
		csv, columns, err = format.Written(), nil, nil
		csv.Header = header
		for _, name := range outputs[0].names {
			columns = append(columns, &pb.Column{Name: name})
		}
	}
	return withNewline(csv, g.csv.GetNewLine()), columns, err
}

// valued says that a column's one value is no name: t and true may be.
func valued(c *pb.Column) bool { return c.GetType() != "VARCHAR" && c.GetType() != "BOOLEAN" }

// output is what a program wrote for one batch.
type output struct {
	at   int // in the gathered text
	text []byte
	// first is how long its first record is, and names are what stands in it.
	first int
	names []string
}

// outputs are those of a gathered text that hold something.
func (g *gatheredText) outputs() (list []output) {
	text := g.mem.Bytes()
	for i, p := range g.places {
		from, to := g.now(p.at), len(text)
		if i+1 < len(g.places) {
			to = g.now(g.places[i+1].at)
		}
		if own := text[from:to]; len(bytes.TrimSpace(own)) > 0 {
			first, _ := recordEnd(g.dialect, own, 0)
			list = append(list, output{from, own, first, g.dialect.Names(own[:first])})
		}
	}
	return list
}

// headed says whether a program's outputs begin with a header: it writes one in each
// of them, or in none. Nil leaves it to DuckDB, for a single one.
func (r *run) headed(ctx context.Context, outputs []output, s Sniffing) (*bool, error) {
	if len(r.columns) > 0 {
		names := outputs[0].names
		named := len(names) == len(r.columns) && !slices.ContainsFunc(r.columns, func(c *pb.Column) bool {
			return !slices.ContainsFunc(names, func(name string) bool { return strings.EqualFold(name, c.GetName()) })
		})
		return &named, nil
	}
	if len(outputs) == 1 {
		return nil, nil
	}
	sample := outputs[0].text
	for _, o := range outputs {
		if !slices.Equal(o.names, outputs[0].names) {
			return new(bool), nil
		}
		if len(sample) == outputs[0].first {
			sample = o.text // which may have more than the header
		}
	}
	p, err := r.q.engine.Planner()
	if err != nil {
		return nil, err
	}
	defer p.Close()
	csv, _, err := p.SniffCSV(ctx, firstLines(sample, dialectRows), s)
	if err != nil {
		return nil, err
	}
	return csv.Header, nil
}

// repeated are the headers of the outputs behind the first.
func repeated(outputs []output) (again []badSpan) {
	for _, o := range outputs[1:] {
		if slices.Equal(o.names, outputs[0].names) {
			again = append(again, badSpan{from: o.at, to: o.at + o.first})
		}
	}
	return again
}
