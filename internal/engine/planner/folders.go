package planner

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/sqlname"
)

// inFolders reports whether folder names give columns, which only a query adds.
func (p *planner) inFolders() bool {
	wanted := p.spec.GetSource().HivePartitioning
	return (wanted == nil || *wanted) && slices.ContainsFunc(p.plan.GetFragments(), valued)
}

// valued reports whether a file lies below a folder that is named after a value.
func valued(f *pb.Fragment) bool { return strings.Contains(filepath.Dir(f.GetPath()), "=") }

// folderKeys returns the sorted column names in a path such as country=AT/year=2026/x.csv.
func folderKeys(f *pb.Fragment) (keys []string) {
	for folder := range strings.SplitSeq(filepath.Dir(f.GetPath()), "/") {
		if key, _, _ := strings.Cut(folder, "="); key != "" && strings.Count(folder, "=") == 1 {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// folderColumns returns the columns that folders are named after. As in DuckDB, there are none
// unless all files have the same.
func folderColumns(fragments []*pb.Fragment) (columns []*pb.Column) {
	keys := folderKeys(fragments[0])
	if slices.ContainsFunc(fragments, func(f *pb.Fragment) bool { return !slices.Equal(folderKeys(f), keys) }) {
		return nil
	}
	for _, key := range keys {
		var values []string
		for _, f := range fragments {
			if value, ok := format.PlaceValue(processor.Part{Name: f.GetPath()}, key); ok {
				values = append(values, value)
			}
		}
		columns = append(columns, &pb.Column{Name: key, Type: reader.FolderType(values)})
	}
	return columns
}

// addFolders adds the columns that folders are named after. One that the files have too gets the
// folder's value, in its place.
func (p *planner) addFolders() {
	p.columns = slices.Clone(p.plan.GetColumns())
	if !p.inFolders() {
		return
	}
	p.folders = folderColumns(p.plan.GetFragments())
	for _, folder := range p.folders {
		at := slices.IndexFunc(p.columns, func(c *pb.Column) bool { return sqlname.Equal(c.GetName(), folder.GetName()) })
		if at < 0 {
			p.columns = append(p.columns, folder)
			continue
		}
		p.columns[at], p.plan.Columns[at] = folder, &pb.Column{Name: folder.GetName() + " (in the file)", Type: "VARCHAR"}
	}
}

// leaveOut drops the files whose name or folders fail a query's condition. One file stays, for
// the columns.
func (p *planner) leaveOut(ctx context.Context, condition string) error {
	fragments := p.plan.GetFragments()
	rows := make([]string, len(fragments))
	const index = `"file/index"` // no folder has a slash in its name
	names := []string{index, "filename"}
	for _, c := range p.folders {
		names = append(names, duckdb.QuoteName(c.GetName()))
	}
	for i, f := range fragments {
		values := []string{fmt.Sprint(i), duckdb.QuoteString(f.GetName())}
		for _, c := range p.folders {
			values = append(values, fmt.Sprintf("CAST(%s AS %s)", sql.PathValue(processor.Part{Name: f.GetPath()}, c.GetName()), c.GetType()))
		}
		rows[i] = "(" + strings.Join(values, ", ") + ")"
	}
	kept, err := p.queries.Rows(ctx, fmt.Sprintf("SELECT %s FROM (VALUES %s) files(%s) WHERE %s ORDER BY 1",
		index, strings.Join(rows, ", "), strings.Join(names, ", "), condition))
	if err != nil || len(kept) == len(fragments) {
		return ctx.Err() // if the condition fails on a value, all files stay
	}
	left := slices.Repeat(fragments[:1], max(len(kept), 1))
	for i, row := range kept {
		at, _ := strconv.Atoi(row[0])
		left[i] = fragments[at]
	}
	p.plan.Fragments = left
	p.plan.Notes = append(p.plan.Notes, fmt.Sprintf("%d of %d files can't match, and are not read", len(fragments)-len(left), len(fragments)))
	return nil
}
