package planner

import (
	"context"
	"maps"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
)

// findTables finds the files that are tables beside the input.
func (p *planner) findTables() error {
	for _, name := range slices.Sorted(maps.Keys(p.spec.GetTables())) {
		given := p.spec.GetTables()[name]
		if lower := strings.ToLower(name); lower == "input" || lower == "batch" {
			return processor.Fatal("a table can't be called %s, which is the job's input: give it another name", name)
		}
		info, err := p.deps.Roots.Stat(given)
		if err != nil {
			return processor.InputGone("the table %s: %v", name, err)
		}
		path, err := p.deps.Roots.Real(given)
		if err != nil {
			return processor.InputGone("the table %s: %v", name, err)
		}
		t := &pb.Table{Name: name, Path: path}
		if modified := info.ModTime().UnixNano(); p.spec.GetFollow() == nil {
			t.ModifiedUnixNanos = &modified
		}
		p.tables = append(p.tables, t)
	}
	return nil
}

// others are the tables' names, as queries are compared.
func (p *planner) others() []string {
	names := make([]string, len(p.tables))
	for i, t := range p.tables {
		names[i] = strings.ToLower(t.GetName())
	}
	return names
}

// describeTables gives the SQL engine the tables' columns.
func (p *planner) describeTables(ctx context.Context) error {
	pinned := make([]*pb.Table, len(p.tables))
	for i, t := range p.tables {
		path, err := p.pins.add(p.deps.Roots, t.GetPath())
		if err != nil {
			return err
		}
		pinned[i] = &pb.Table{Name: t.GetName(), Path: path}
	}
	return p.queries.Know(ctx, pinned)
}
