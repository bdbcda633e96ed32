package planner

import (
	"context"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
)

// readJSON finds the columns of JSON files.
func (p *planner) readJSON(ctx context.Context) error {
	starts, err := p.starts(ctx)
	if err != nil {
		return err
	}
	samples := make([][]byte, len(starts))
	for i, s := range starts {
		samples[i] = s.Text
	}
	columns, err := reader.DetectJSON(p.plan.GetDocuments(), samples...)
	if err != nil && api.MaxBadOf(p.spec).None() {
		return processor.Fatal("%s begins with no valid record: %v (--format lines reads it as text)", p.nameOf(starts[0].fragment), err)
	}
	p.plan.Columns = guessedColumns(columns)
	return nil
}

// guessedColumns converts the columns that the reader has detected.
func guessedColumns(columns []reader.Column) []*pb.Column {
	list := make([]*pb.Column, len(columns))
	for i, c := range columns {
		list[i] = &pb.Column{Name: c.Name, Type: c.Type, Guessed: true, Empty: c.Empty, Whole: c.Source == reader.Record}
		if c.Source == reader.Field && c.Key != c.Name {
			list[i].Member = &c.Key
		}
		if c.TimeFormat != "" {
			list[i].TimeFormat = &c.TimeFormat
		}
	}
	return list
}
