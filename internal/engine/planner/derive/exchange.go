package derive

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// extract describes the rows and columns that a query needs from one table.
type extract struct {
	// division says how the table is divided. Its Relation is nil if every batch reads the whole table.
	division
	ref        node
	table      *Relation
	number     int // the table's index in tablesBelow
	conditions []node
	used       []int
}

func (e *extract) bytes() int64 { return e.table.sizeOf(e.used) }

// exchange adds a stage that copies a table, for each table of a query that is divided by a key or can't be read
// whole. The copy has only the rows and columns that the query needs. The query is changed to read the copy.
//
// Tables are copied from smallest to largest. If a small table is filtered, and every answer row needs a match in
// it, the copies of the larger tables keep only the rows whose keys occur in the small table (a semi-join
// reduction).
func (s *spreader) exchange(ctx context.Context, query node) error {
	extracts, err := s.extracts(ctx, query)
	if err != nil {
		return err
	}
	// keys is a query that selects the hashes of all keys that can appear in the answer.
	var keys string
	var keyBytes int64
	for _, e := range extracts {
		filtered := len(e.conditions) > 0
		if reduces := keys != "" && !s.fleet.Repeats; reduces && e.Mode == hashed && e.bytes() > 2*keyBytes {
			reduction, err := expression(ctx, s.q, fmt.Sprintf("%s IN (%s)", e.table.hash(e.key), keys))
			if err != nil {
				return err
			}
			e.conditions = append(e.conditions, reduction)
		}
		stored, err := s.copyTable(ctx, e.table, e.used, alias(e.ref), e.conditions)
		if err != nil {
			return err
		}
		name := stored.Name
		if e.Mode == hashed {
			s.hashBy(stored, e.key)
			name = s.standFor(division{Read: Read{stored, hashed, e.Key, e.MaySplit}})
		}
		if keys == "" && e.Mode == hashed && e.needed && filtered && e.bytes() <= s.fleet.MemoryBytes && !s.fleet.Once {
			keys = "SELECT " + stored.hash(e.key) + " FROM " + quote(stored.Name)
			keyBytes = e.bytes()
		}
		stored.Stages[0].Copies = e.table.Earlier && len(e.conditions) == 0
		if err := s.readCopy(ctx, e.ref, e.table, name); err != nil {
			return err
		}
	}
	return nil
}

// extracts returns the tables of a query that a separate stage must copy, smallest first. It moves the conditions
// on these tables from the query to the extracts. A table with `partial` or awaitsKey set needs no copy: extracts
// changes the stage that writes the table, so that it adds the key itself.
func (s *spreader) extracts(ctx context.Context, query node) (extracts []*extract, err error) {
	for i, at := range find(query, isTable) {
		d, divided := s.divided[tableName(at.node)]
		switch table := s.relations[tableName(at.node)]; {
		case d.Mode == hashed && d.partial:
			s.hashBy(table, d.key)
		case d.Mode == hashed && d.awaitsKey:
			s.hashBy(table, d.key)
			table.awaitsKey = false
		case d.Mode == hashed || !divided && !table.Whole:
			extracts = append(extracts, &extract{
				division:   d,
				ref:        at.node,
				table:      table,
				number:     i,
				conditions: s.takeFilters(ctx, query, at, i),
			})
		}
	}
	if len(extracts) == 0 {
		return nil, nil
	}
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil, err
	}
	uses := plan.Uses()
	for _, e := range extracts {
		e.used = uses.Read(e.number)
		for _, c := range e.key {
			if at := slices.Index(format.NamesOf(e.table.Columns), c.GetName()); !slices.Contains(e.used, at) {
				e.used = append(e.used, at)
			}
		}
	}
	slices.SortStableFunc(extracts, func(a, b *extract) int { return cmp.Compare(a.bytes(), b.bytes()) })
	return extracts, nil
}

// copyTable adds a stage that stores the used columns of a table, for the rows that satisfy all conditions.
func (s *spreader) copyTable(ctx context.Context, table *Relation, used []int, alias string, conditions []node) (*Relation, error) {
	if len(used) == 0 {
		used = []int{0} // keep one column, because a query can't select zero columns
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

// readCopy changes the table reference ref to read the named copy of the table. Columns that the copy lacks are
// filled with NULL.
func (s *spreader) readCopy(ctx context.Context, ref node, table *Relation, name string) error {
	items := make([]string, len(table.Columns))
	for i, c := range table.Columns {
		items[i] = quote(c.GetName())
		if !hasColumn(s.relations[name].Columns, c.GetName()) {
			items[i] = fmt.Sprintf("CAST(NULL AS %s) AS %s", c.GetType(), items[i])
		}
	}
	padded, err := parseOne(ctx, s.q, fmt.Sprintf("SELECT %s FROM %s", strings.Join(items, ", "), quote(name)))
	if err == nil {
		replaceTable(ref, padded)
	}
	return err
}

// hash returns an SQL expression for the hash of a key. The hash is never NULL. If a value can't be cast to the
// key's type, it can't match any other value, so its hash doesn't matter.
func (r *Relation) hash(key []*workpb.Column) string {
	return "hash(" + strings.Join(r.keyValues(key), ", ") + ")"
}

// keyValues returns an SQL expression for each column of a key, which casts the column to the type in which it is
// hashed.
func (r *Relation) keyValues(key []*workpb.Column) []string {
	values := make([]string, len(key))
	for i, c := range key {
		values[i] = fmt.Sprintf("TRY_CAST(%s AS %s)", r.restored(c.GetName()), c.GetType())
	}
	return values
}

// hashBy changes the stage that writes r, so that it appends each row's partition number.
// Partition 0 is reserved for the NULL key. The key is hashed twice, because DuckDB's own hash tables use the low
// bits of the first hash.
func (s *spreader) hashBy(r *Relation, key []*workpb.Column) {
	isNull := strings.Join(r.keyValues(key), " IS NULL AND ") + " IS NULL"
	number := fmt.Sprintf("hash(%s) %% %d", r.hash(key), s.fleet.Partitions)
	if n := s.fleet.Partitions; n&(n-1) == 0 { // the same number, without a 64-bit division
		number = fmt.Sprintf("(hash(%s) & %d)", r.hash(key), n-1)
	}
	stage := r.keyBy(fmt.Sprintf("CAST(CASE WHEN %s THEN 0 ELSE %s + 1 END AS UINTEGER)", isNull, number))
	stage.Query, stage.Result = WithPartition(stage.Query, stage.Result, stage.Key)
}

// restored returns an expression that casts a column of a stage's output back to its original type.
func (r *Relation) restored(name string) string {
	return fmt.Sprintf("CAST(%s AS %s)", quote(name), format.Find(r.Columns, name).GetType())
}

// keyBy sets the key of the single stage that writes r, and returns that stage with its original query. The caller
// must extend the query so that it appends the key to its rows, and returns them in the key's order.
func (r *Relation) keyBy(key string) *Stage {
	stage := r.Stages[0]
	*stage = r.unkeyed
	stage.Keyed = true
	stage.Key = key
	return stage
}

// withKey extends a query so that it appends a key column to its rows.
func withKey(query string, columns []*workpb.Column, key, typ string) (string, []*workpb.Column) {
	const name = "__key"
	columns = append(slices.Clip(columns), &workpb.Column{Name: name, Type: typ})
	return fmt.Sprintf("SELECT *, %s AS %s FROM (%s)", key, name, query), columns
}

// WithPartition extends a query so that it appends a partition number to each row. The key argument is the SQL
// expression for that number. The exchange's writer sorts the rows by it, and keeps the order within a partition.
func WithPartition(query string, columns []*workpb.Column, key string) (string, []*workpb.Column) {
	return withKey(query, columns, key, "UINTEGER")
}
