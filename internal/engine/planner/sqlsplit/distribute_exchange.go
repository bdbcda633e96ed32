package sqlsplit

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An exchange, or shuffle, brings all rows with the same key into one batch. The stage that writes a table appends each
// row's partition number, which is a hash of the key, and each batch of the next stage reads some of the partitions.
// This file adds these writing stages to a plan, and generates the SQL for their keys.

// exchangeInput describes the rows and columns that a query needs from one table.
type exchangeInput struct {
	// dividedTable says how the table is divided. Its Relation is nil if every batch reads the whole table.
	dividedTable
	tableRef    node
	table       *Relation
	tableIndex  int // the table's index in allTableRefs
	conditions  []node
	usedColumns []int
}

func (e *exchangeInput) usedBytes() int64 { return e.table.estimateColumnBytes(e.usedColumns) }

// addExchangeStages adds a stage that copies a table, for each table of a query that is divided by a key or can't be
// read whole. The copy has only the rows and columns that the query needs. The query is changed to read the copy.
//
// Tables are copied from smallest to largest. If a small table is filtered, and every result row needs a match in
// it, the copies of the larger tables keep only the rows whose keys occur in the small table (a semi-join
// reduction).
func (s *stagePlanner) addExchangeStages(ctx context.Context, query node) error {
	inputs, err := s.prepareExchangeInputs(ctx, query)
	if err != nil {
		return err
	}

	// keyHashesQuery is a query that selects the hashes of all keys that can appear in the result.
	var keyHashesQuery string
	var keyBytes int64
	for _, e := range inputs {
		filtered := len(e.conditions) > 0
		isHashed := e.Mode == readModeHash

		// A reduction pays off only if this table is much larger than the one that supplies the keys.
		mayReduce := keyHashesQuery != "" && !s.cluster.IsIterative
		if mayReduce && isHashed && e.usedBytes() > 2*keyBytes {
			reduction, err := parseExpr(ctx, s.querier, fmt.Sprintf("%s IN (%s)", e.table.hashKeyExpr(e.hashKeyColumns), keyHashesQuery))
			if err != nil {
				return err
			}
			e.conditions = append(e.conditions, reduction)
		}

		stored, err := s.addCopyStage(ctx, e.table, e.usedColumns, aliasOrName(e.tableRef), e.conditions)
		if err != nil {
			return err
		}
		name := stored.Name
		if isHashed {
			s.addHashPartitioning(stored, e.hashKeyColumns)
			name = s.addPlaceholderTable(dividedTable{TableRead: TableRead{stored, readModeHash, e.KeyDescription, e.MaySplitHotKeys}})
		}

		// The first suitable table supplies the keys. Every batch of a later copy reads it, so it must fit in memory.
		restrictsKeys := isHashed && e.boundsResultKeys && filtered
		if keyHashesQuery == "" && restrictsKeys && e.usedBytes() <= s.cluster.SlotMemoryBytes && !s.cluster.MustScanOnce {
			keyHashesQuery = "SELECT " + stored.hashKeyExpr(e.hashKeyColumns) + " FROM " + quoteName(stored.Name)
			keyBytes = e.usedBytes()
		}

		stored.ProducerStages[0].OnlyCopiesColumns = e.table.IsUpstreamOutput && len(e.conditions) == 0
		if err := s.redirectToCopy(ctx, e.tableRef, e.table, name); err != nil {
			return err
		}
	}
	return nil
}

// prepareExchangeInputs returns the tables of a query that a separate stage must copy, smallest first. It moves the
// conditions on these tables from the query to the results. A table with holdsPartials or canAddExchangeKey set needs
// no copy. Instead, the stage that writes the table is changed to add the key itself.
func (s *stagePlanner) prepareExchangeInputs(ctx context.Context, query node) (inputs []*exchangeInput, err error) {
	for i, at := range findNodes(query, isTable) {
		d, divided := s.dividedByPlaceholder[tableName(at.node)]
		switch table := s.relationsByName[tableName(at.node)]; {
		case d.Mode == readModeHash && d.holdsPartials:
			s.addHashPartitioning(table, d.hashKeyColumns)
		case d.Mode == readModeHash && d.canAddExchangeKey:
			s.addHashPartitioning(table, d.hashKeyColumns)
			table.canAddExchangeKey = false
		case d.Mode == readModeHash || !divided && !table.CanBroadcast:
			inputs = append(inputs, &exchangeInput{
				dividedTable: d,
				tableRef:     at.node,
				table:        table,
				tableIndex:   i,
				conditions:   s.extractTableFilters(ctx, query, at, i),
			})
		}
	}

	if len(inputs) == 0 {
		return nil, nil
	}

	// A copy needs the key's columns, and the columns that the query still uses without the moved conditions.
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil, err
	}
	uses := plan.ColumnUses()
	for _, e := range inputs {
		e.usedColumns = uses.UsedColumnIndexes(e.tableIndex)
		for _, c := range e.hashKeyColumns {
			if at := slices.Index(format.ColumnNames(e.table.Columns), c.GetName()); !slices.Contains(e.usedColumns, at) {
				e.usedColumns = append(e.usedColumns, at)
			}
		}
	}
	slices.SortStableFunc(inputs, func(a, b *exchangeInput) int { return cmp.Compare(a.usedBytes(), b.usedBytes()) })
	return inputs, nil
}

// addCopyStage adds a stage that stores the used columns of a table, for the rows that satisfy all conditions.
func (s *stagePlanner) addCopyStage(
	ctx context.Context, table *Relation, used []int, alias string, conditions []node,
) (*Relation, error) {
	if len(used) == 0 {
		used = []int{0} // keep one column, because a query can't select zero columns
	}
	var items []any
	for _, i := range used {
		items = append(items, columnRef(table.Columns[i].GetName()))
	}
	placeholder := s.addPlaceholderTable(dividedTable{TableRead: TableRead{Relation: table, Mode: readModeForward}})
	query := selectNode(items, tableRef(placeholder, alias))
	if len(conditions) > 0 {
		query["where_clause"] = conjunction(conditions)
	}

	stage, err := s.buildStage(ctx, query, "")
	if err != nil {
		return nil, err
	}
	stored, err := s.addStagesWithWireTypes(stage.ResultColumns, stage)
	if err != nil {
		return nil, err
	}
	stored.EstimatedBytes = table.estimateColumnBytes(used)
	return stored, nil
}

// redirectToCopy changes the table reference ref to read the named copy of the table. Columns that the copy lacks are
// filled with NULL.
func (s *stagePlanner) redirectToCopy(ctx context.Context, ref node, table *Relation, name string) error {
	items := make([]string, len(table.Columns))
	for i, c := range table.Columns {
		items[i] = quoteName(c.GetName())
		if !hasColumn(s.relationsByName[name].Columns, c.GetName()) {
			items[i] = fmt.Sprintf("CAST(NULL AS %s) AS %s", c.GetType(), items[i])
		}
	}

	padded, err := parseQuery(ctx, s.querier, fmt.Sprintf("SELECT %s FROM %s", strings.Join(items, ", "), quoteName(name)))
	if err != nil {
		return err
	}
	replaceTableWithSubquery(ref, padded)
	return nil
}

// hashKeyExpr returns an SQL expression for the hash of a key. The hash is never NULL. If a value can't be cast to the
// key's type, it can't match any other value, so its hash doesn't matter.
func (r *Relation) hashKeyExpr(key []*workpb.Column) string {
	return "hash(" + strings.Join(r.keyCastExprs(key), ", ") + ")"
}

// keyCastExprs returns an SQL expression for each column of a key, which casts the column to the type in which it is
// hashed.
func (r *Relation) keyCastExprs(key []*workpb.Column) []string {
	values := make([]string, len(key))
	for i, c := range key {
		values[i] = fmt.Sprintf("TRY_CAST(%s AS %s)", r.castToOriginalType(c.GetName()), c.GetType())
	}
	return values
}

// addHashPartitioning changes the stage that writes r, so that it appends each row's partition number.
// Partition 0 is reserved for the NULL key. The key is hashed twice, because DuckDB's own hash tables use the low
// bits of the first hash.
func (s *stagePlanner) addHashPartitioning(r *Relation, key []*workpb.Column) {
	isNull := strings.Join(r.keyCastExprs(key), " IS NULL AND ") + " IS NULL"
	number := fmt.Sprintf("hash(%s) %% %d", r.hashKeyExpr(key), s.cluster.Partitions)
	if n := s.cluster.Partitions; n&(n-1) == 0 { // for a power of two, a mask avoids a 64-bit division
		number = fmt.Sprintf("(hash(%s) & %d)", r.hashKeyExpr(key), n-1)
	}
	stage := r.setExchangeKey(fmt.Sprintf("CAST(CASE WHEN %s THEN 0 ELSE %s + 1 END AS UINTEGER)", isNull, number))
	stage.Query, stage.ResultColumns = WithPartitionColumn(stage.Query, stage.ResultColumns, stage.ExchangeKeyExpr)
}

// castToOriginalType returns an expression that casts a column of a stage's output back to its original type.
func (r *Relation) castToOriginalType(name string) string {
	return fmt.Sprintf("CAST(%s AS %s)", quoteName(name), format.FindColumn(r.Columns, name).GetType())
}

// setExchangeKey sets the key of the single stage that writes r, and returns that stage with its original query. The
// caller must extend the query so that it appends the key to its rows, and returns them in the key's order.
func (r *Relation) setExchangeKey(key string) *Stage {
	stage := r.ProducerStages[0]
	*stage = r.producerWithoutKey
	stage.HasExchangeKey = true
	stage.ExchangeKeyExpr = key
	return stage
}

// withKeyColumn extends a query so that it appends a key column to its rows.
func withKeyColumn(query string, columns []*workpb.Column, key, typ string) (string, []*workpb.Column) {
	const name = "__key"
	columns = append(slices.Clip(columns), &workpb.Column{Name: name, Type: typ})
	return fmt.Sprintf("SELECT *, %s AS %s FROM (%s)", key, name, query), columns
}

// WithPartitionColumn extends a query so that it appends a partition number to each row. The key argument is the SQL
// expression for that number. The exchange's writer sorts the rows by it, and keeps the order within a partition.
func WithPartitionColumn(query string, columns []*workpb.Column, key string) (string, []*workpb.Column) {
	return withKeyColumn(query, columns, key, "UINTEGER")
}
