package derive

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor/sql/bound"
)

// division is the part of a table that each batch reads.
type division struct {
	Read
	// key has the columns of a hash key, each in the type in which it is hashed.
	key []*pb.Column
}

// standFor returns the name of a new table that stands for a division.
func (s *spreader) standFor(d division) string {
	name := s.newName()
	s.divided[name], s.relations[name] = d, d.Relation
	return name
}

// mark renames the tables that a choice divides, so that emit finds them in the rewritten query.
func (s *spreader) mark(query node, c bound.Choice) {
	tables := tablesBelow(query)
	relations := make([]*Relation, len(tables))
	for i, t := range tables {
		relations[i] = s.relations[tableName(t)]
	}
	for i, t := range tables {
		key, divided := c.Tables[i]
		if !divided {
			continue
		}
		d := division{Read: Read{Relation: relations[i], Mode: forward}}
		for k, index := range key {
			typ := relations[c.Types[k].Table].Columns[c.Types[k].Index].GetType()
			d.Mode, d.key = hashed, append(d.key, &pb.Column{Name: d.Columns[index].GetName(), Type: typ})
		}
		if d.Key = strings.Join(format.NamesOf(d.key), ", "); d.partial {
			d.Key = "the group key"
		}
		t["alias"], t["table_name"] = alias(t), s.standFor(d)
	}
}

// oneBatch returns a stage that answers a query in one batch.
func (s *spreader) oneBatch(ctx context.Context, query node, reason string) (*Stage, error) {
	var input *Relation
	for _, t := range tablesBelow(query) { // only the stage's input need not be readable as a table
		if r := s.relations[tableName(t)]; input == nil || input.Whole && !r.Whole || input.Whole == r.Whole && r.Bytes > input.Bytes {
			input = r
		}
	}
	if input == nil {
		return nil, unsplittable("a subquery without a table must run only once")
	}
	name := s.standFor(division{Read: Read{Relation: input, Mode: all}})
	for _, t := range tablesBelow(query) {
		if s.relations[tableName(t)] == input {
			t["alias"], t["table_name"] = alias(t), name
		}
	}
	return s.emit(ctx, query, "one batch: "+reason)
}

// emit returns the stage for a query whose divided tables are marked. It first adds the stages that
// exchange them.
func (s *spreader) emit(ctx context.Context, query node, reason string) (stage *Stage, err error) {
	stage = &Stage{Reason: reason}
	if stage.Result, err = s.describe(ctx, query, nil); err != nil {
		return nil, err
	}
	if err := s.exchange(ctx, query); err != nil {
		return nil, err
	}
	tables, input := tablesBelow(query), ""
	for _, t := range tables {
		if d, ok := s.divided[tableName(t)]; ok && (input == "" || d.Bytes > stage.Input.Bytes) {
			input, stage.Input = tableName(t), d.Read
		}
	}
	for _, t := range tables {
		read := Read{Relation: s.relations[tableName(t)], Mode: all}
		if d, ok := s.divided[tableName(t)]; ok {
			read = d.Read
		}
		name := microBatch
		if tableName(t) != input {
			if name = read.Name; !slices.Contains(stage.Tables, read) {
				stage.Tables = append(stage.Tables, read)
			}
			if read.Mode == all {
				stage.RepeatedBytes += read.Bytes
			}
		}
		t["alias"], t["table_name"] = alias(t), name
	}
	if stage.One = stage.Input.Mode == all; !stage.One {
		stage.Reason = divisionReason(stage, reason)
	}
	stage.Query, err = printOne(ctx, s.q, query)
	return stage, err
}

// divisionReason explains why a stage of several batches is right. More is a further sentence, or empty.
func divisionReason(stage *Stage, more string) string {
	var sentences []string
	switch joins := slices.ContainsFunc(stage.Tables, func(r Read) bool { return r.Mode == hashed }); {
	case joins:
		sentences = append(sentences, "rows that can match have the same key, and so are in one batch")
	case stage.Input.Mode == hashed:
		sentences = append(sentences, "all rows of a group have the same key, and so are in one batch")
	case len(stage.Tables) > 0:
		sentences = append(sentences, "one table is split, and each batch has all rows of the others")
	case more == "":
		sentences = append(sentences, "rows are filtered and projected")
	}
	if more != "" {
		sentences = append(sentences, more)
	}
	return strings.Join(sentences, "; ")
}

// exchange adds a stage for each table of a query that is divided by a key, or that can't be read
// whole. The query then reads that stage's output, which has only the rows and columns that it needs.
func (s *spreader) exchange(ctx context.Context, query node) error {
	filters := map[int][]node{}
	places := find(query, isTable)
	for i, at := range places {
		switch d, divided := s.divided[tableName(at.node)]; {
		case d.Mode == hashed && d.partial:
			s.hashBy(d.Relation, d.key, "")
		case d.Mode == hashed || !divided && !s.relations[tableName(at.node)].Whole:
			filters[i] = s.takeFilters(at)
		}
	}
	if len(filters) == 0 {
		return nil
	}
	tables := tablesBelow(query)
	plan, err := s.bind(ctx, query)
	if err != nil {
		return err
	}
	for i, t := range tables {
		conditions, copied := filters[i]
		if !copied {
			continue
		}
		d, table := s.divided[tableName(t)], s.relations[tableName(t)]
		used := plan.Used(i)
		for _, c := range d.key {
			if at := slices.Index(format.NamesOf(table.Columns), c.GetName()); !slices.Contains(used, at) {
				used = append(used, at)
			}
		}
		stored, err := s.copyTable(ctx, table, used, alias(t), conditions)
		if err != nil {
			return err
		}
		name := stored.Name
		if d.Mode == hashed {
			s.hashBy(stored, d.key, ", row_number() OVER ()") // list() and first() see rows in source order
			name = s.standFor(division{Read: Read{stored, hashed, d.Key}})
		}
		if err := s.readCopy(ctx, t, table, name); err != nil {
			return err
		}
	}
	return nil
}

// copyTable adds a stage that stores some columns of a table's rows that meet all conditions.
func (s *spreader) copyTable(ctx context.Context, table *Relation, used []int, alias string, conditions []node) (*Relation, error) {
	if len(used) == 0 {
		used = []int{0} // rows need a column
	}
	var items []any
	for _, i := range used {
		items = append(items, column(table.Columns[i].GetName()))
	}
	query := selectNode(items, tableRef(s.standFor(division{Read: Read{Relation: table, Mode: forward}}), alias))
	if len(conditions) > 0 {
		query["where_clause"] = conjunction(conditions)
	}
	stage, err := s.emit(ctx, query, "")
	if err != nil {
		return nil, err
	}
	stored, err := s.carry(stage.Result, stage)
	if err == nil {
		stored.Bytes = table.sizeOf(used)
	}
	return stored, err
}

// readCopy makes a query read a table's copy. The columns that the copy lacks are NULL.
func (s *spreader) readCopy(ctx context.Context, ref node, table *Relation, name string) error {
	items := make([]string, len(table.Columns))
	for i, c := range table.Columns {
		if items[i] = quote(c.GetName()); !hasColumn(s.relations[name].Columns, c.GetName()) {
			items[i] = fmt.Sprintf("CAST(NULL AS %s) AS %s", c.GetType(), items[i])
		}
	}
	padded, err := parseOne(ctx, s.q, fmt.Sprintf("SELECT %s FROM %s", strings.Join(items, ", "), quote(name)))
	if err == nil {
		replaceTable(ref, padded)
	}
	return err
}

// hashBy makes a table's stage write the number of each row's partition. The key is hashed twice,
// because DuckDB's hash tables use the low bits of the first hash. A value that can't be cast matches
// no other, so any partition will do.
func (s *spreader) hashBy(r *Relation, key []*pb.Column, thenBy string) {
	values := make([]string, len(key))
	for i, c := range key {
		values[i] = fmt.Sprintf("TRY_CAST(%s AS %s)", r.restored(c.GetName()), c.GetType())
	}
	r.keyBy(fmt.Sprintf("CAST(hash(hash(%s)) %% %d AS UINTEGER)", strings.Join(values, ", "), s.fleet.Partitions), "UINTEGER", thenBy)
}

// sortBy makes a table's stage write each row's sort key. Terms are as in ORDER BY, over plain columns.
func (s *spreader) sortBy(r *Relation, terms []string) {
	var arguments []string
	for _, term := range terms {
		name, _, _ := strings.Cut(term, " ")
		order, nulls := "ASC", "NULLS LAST"
		if strings.Contains(term, " DESC") {
			order = "DESC"
		}
		if strings.HasSuffix(term, "NULLS FIRST") {
			nulls = "NULLS FIRST"
		}
		arguments = append(arguments, r.restored(strings.Trim(name, `"`)), quoteText(order+" "+nulls))
	}
	r.keyBy(SortKey(arguments...), "BLOB", "")
}

// SortKey returns an expression for a BLOB that sorts like some values. The arguments are pairs of a
// value and a quoted order, such as 'ASC NULLS LAST'. The empty string at the end keeps DuckDB from
// returning a short key as an integer.
func SortKey(arguments ...string) string {
	return "create_sort_key(" + strings.Join(arguments, ", ") + ", '', 'ASC NULLS LAST')"
}

// restored returns an expression for a column of a stage's output, in its own type.
func (r *Relation) restored(name string) string {
	return fmt.Sprintf("CAST(%s AS %s)", quote(name), format.Find(r.Columns, name).GetType())
}

// keyBy appends a key to the rows of a table's only stage, and sorts them by it.
func (r *Relation) keyBy(key, typ, thenBy string) {
	const name = "__key"
	stage := r.Stages[0]
	*stage = r.unkeyed
	stage.Result = append(slices.Clip(stage.Result), &pb.Column{Name: name, Type: typ})
	stage.Query = fmt.Sprintf("SELECT *, %s AS %s FROM (%s) ORDER BY %d%s", key, name, stage.Query, len(stage.Result), thenBy)
	stage.Keyed = true
}
