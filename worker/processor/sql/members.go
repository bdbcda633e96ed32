package sql

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"golang.org/x/sync/errgroup"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/reader"
)

// Members tells of which columns of JSON a query over input or batch would read a
// member that they don't have: the empty name stands for the objects themselves, where
// it would be a column more.
func (p *Planner) Members(ctx context.Context, query string, columns []*pb.Column) ([]string, error) {
	const more = "another member"
	all := append([]string{""}, format.NamesOf(columns)...)
	if !slices.ContainsFunc(columns, func(c *pb.Column) bool { return strings.EqualFold(c.GetName(), filename) }) {
		columns = append(slices.Clone(columns), &pb.Column{Name: filename, Type: "VARCHAR"})
	}
	uninterrupted := context.WithoutCancel(ctx) // the next job gets this instance
	err := p.db.Exec(uninterrupted, fmt.Sprintf(`SET disabled_optimizers = 'statistics_propagation,filter_pushdown'; BEGIN; CREATE TEMP TABLE batch (%s, %s INTEGER); CREATE TEMP VIEW input AS FROM batch`,
		duckdb.ColumnList(columns), duckdb.QuoteName(more)))
	if err != nil {
		return nil, err
	}
	read, failed := readBy(ctx, p.db, query)
	if err := p.db.Exec(uninterrupted, "ROLLBACK; RESET disabled_optimizers"); err != nil {
		return nil, err
	}
	if failed != nil {
		return all, ctx.Err() // several statements, as of a PIVOT
	}
	return slices.DeleteFunc(all, func(name string) bool { return !slices.Contains(read, cmp.Or(name, more)) }), nil
}

// readBy are the columns that a query reads of its tables.
func readBy(ctx context.Context, db *duckdb.DB, query string) ([]string, error) {
	rows, err := db.Rows(ctx, "EXPLAIN (FORMAT json) "+query)
	if err != nil {
		return nil, err
	}
	var plan []operator
	err = json.Unmarshal([]byte(rows[0][1]), &plan)
	return operator{Children: plan}.read(), err
}

// operator is one of a query's plan.
type operator struct {
	Children []operator
	Info     struct{ Projections any } `json:"extra_info"`
}

// read are the columns that are read below an operator; those of which it reads only
// parts have other names.
func (o operator) read() (names []string) {
	switch list := o.Info.Projections.(type) {
	case string:
		names = []string{list}
	case []any:
		for _, name := range list {
			names = append(names, fmt.Sprint(name))
		}
	}
	for _, child := range o.Children {
		names = append(names, child.read()...)
	}
	return names
}

// noColumn is in what is said of a member that has no place in the columns.
const noColumn = "is in no object of the sample"

func strange(member string) string {
	return fmt.Sprintf("its member %q %s: name the columns that are needed, in place of all, or read the text with --format lines", member, noColumn)
}

// members are those that a JSON value may have; nil where any will do.
type members struct {
	named map[string]*members // of an object, and what each may have in turn
	open  bool                // there may be others
	each  *members            // what those may have, or the values in a list
}

func membersOf(t arrow.DataType) *members {
	switch t := t.(type) {
	case *arrow.StructType:
		m := &members{named: map[string]*members{}}
		for _, f := range t.Fields() {
			m.named[f.Name] = membersOf(f.Type)
		}
		return m
	case *arrow.MapType:
		return &members{open: true, each: membersOf(t.ItemType())}
	case arrow.ListLikeType:
		return &members{each: membersOf(t.Elem())}
	}
	return nil
}

// members are those that the batch's objects may have; nil where any will do.
func (r *run) members() *members {
	if len(r.q.members) == 0 || r.in.Format != pb.Format_FORMAT_JSON || recordsOf(r.columns) == "auto" {
		return nil
	}
	m, nested := &members{named: map[string]*members{}, open: !slices.Contains(r.q.members, "")}, false
	for _, c := range r.columns {
		m.named[memberOf(c)] = nil
		if slices.Contains(r.q.members, c.GetName()) {
			m.named[memberOf(c)] = membersOf(reader.TypeOf(c.GetType()))
			nested = nested || m.named[memberOf(c)] != nil
		}
	}
	if m.open && !nested {
		return nil
	}
	return m
}

// spell gives the columns the names that JSON objects have for them, where those differ by capital
// letters: to SQL they are the same.
func (t relation) spell(ctx context.Context, db *duckdb.DB, text []byte, longest int64) error {
	absent := func(c *pb.Column) bool { return !bytes.Contains(text, []byte(strconv.Quote(c.GetName())+":")) }
	if !slices.ContainsFunc(t.columns, absent) {
		return nil
	}
	rows, err := db.Rows(ctx, fmt.Sprintf("SELECT DISTINCT unnest(json_keys(json)) AS k FROM %s WHERE json_type(json) = 'OBJECT' ORDER BY k", objects(t.paths[0], longest)))
	if err != nil {
		return err
	}
	for _, c := range t.columns {
		named := func(row []string) bool { return row[0] == c.GetName() }
		alike := slices.IndexFunc(rows, func(row []string) bool { return strings.EqualFold(row[0], c.GetName()) })
		if alike >= 0 && !slices.ContainsFunc(rows, named) {
			c.Name = rows[alike][0]
		}
	}
	return nil
}

// complete fails for JSON with a member that has no place in the columns, where the
// query would read it.
func (r *run) complete(ctx context.Context, relations []relation) error {
	allowed := r.members()
	if allowed == nil {
		return nil
	}
	var files errgroup.Group
	files.SetLimit(r.a.Threads)
	for _, t := range relations {
		for _, path := range t.paths {
			files.Go(func() error { return allowed.check(ctx, path, t) })
		}
	}
	return files.Wait()
}

func (m *members) check(ctx context.Context, path string, t relation) error {
	file, err := t.roots.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	defer context.AfterFunc(ctx, func() { file.Close() })()
	s := newStrangers(file, m, !t.whole)
	name, err := s.next()
	if err == io.EOF {
		return nil
	}
	if err != nil {
		return err
	}
	return &duckdb.Error{Kind: duckdb.KindData, Message: fmt.Sprintf("%s, line %d: %s", path, s.line, strange(name))}
}
