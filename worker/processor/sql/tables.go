package sql

import (
	"context"
	"fmt"
	"os"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/processor"
)

// Tables beside the input are files that each instance reads once, and again when they have
// changed, if they may.

// paths are those of tables, which an instance must be allowed to read.
func paths(tables []*pb.Table) string {
	var list []string
	for _, t := range tables {
		list = append(list, t.GetPath(), literally.Replace(t.GetPath())) // DuckDB checks the pattern, too
	}
	return strings.Join(list, "\x00")
}

// load reads the tables that an instance has not, or not as they are. One that may change and
// can't be read now stays as it was.
func (i *instance) load(ctx context.Context, tables []*pb.Table) error {
	for _, t := range tables {
		before, there := i.tables[t.GetName()]
		stays := there && t.ModifiedUnixNanos == nil
		info, err := os.Stat(t.GetPath())
		if err == nil && !info.Mode().IsRegular() { // DuckDB would block on a pipe
			err = fmt.Errorf("%s is not a regular file", t.GetPath())
		}
		if err != nil && stays {
			continue
		}
		if err != nil {
			return processor.InputGone("the table %s: %v", t.GetName(), err)
		}
		modified := info.ModTime().UnixNano()
		if t.ModifiedUnixNanos != nil && t.GetModifiedUnixNanos() != modified {
			return processor.InputGone("the table %s has changed since it was planned (%s): run the job again to read it as it is now", t.GetName(), t.GetPath())
		}
		if there && before == modified {
			continue
		}
		if err := createTable(ctx, i.db, t, ""); err != nil {
			if stays {
				continue
			}
			return processor.Fatal("the table %s (%s): %v", t.GetName(), t.GetPath(), err)
		}
		if i.tables == nil {
			i.tables = map[string]int64{}
		}
		i.tables[t.GetName()] = modified
		i.db.Forget() // a larger table may be joined otherwise
	}
	return nil
}

// createTable makes a table of a file, as DuckDB reads it by itself.
func createTable(ctx context.Context, db *duckdb.DB, t *pb.Table, limit string) error {
	if jsonName.MatchString(t.GetPath()) {
		if err := checkDepth(ctx, t.GetPath()); err != nil {
			return err
		}
	}
	return db.Exec(ctx, fmt.Sprintf("CREATE OR REPLACE TEMP TABLE %s AS FROM %s%s", duckdb.QuoteName(t.GetName()), duckdb.QuoteString(literally.Replace(t.GetPath())), limit))
}

// Know tells a planner of tables, of which it needs the columns alone.
func (p *Planner) Know(ctx context.Context, tables []*pb.Table) error {
	for _, t := range tables {
		if err := createTable(ctx, p.db, t, " LIMIT 0"); err != nil {
			return processor.Fatal("the table %s: %v", t.GetName(), err)
		}
		p.known = append(p.known, "DROP TABLE "+duckdb.QuoteName(t.GetName()))
	}
	return nil
}
