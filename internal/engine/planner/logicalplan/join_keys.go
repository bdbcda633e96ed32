package logicalplan

import "slices"

// JoinKey is a pair of columns that a join compares with `=`. Each is an index into the columns of its table.
type JoinKey struct{ SplitColumn, BroadcastColumn int }

// DynamicFilterKeys returns the join keys by which DuckDB can filter the scan of a broadcast table, given a small batch
// of the split table. It hashes the batch, and passes the range of the batch's keys down to that scan. This works
// for inner and left joins. DuckDB reads the whole table for a semi or anti join, for IS NOT DISTINCT FROM, and if the
// table is first aggregated or has a window.
func (p *Plan) DynamicFilterKeys(split, broadcast int) (keys []JoinKey) {
	// Group the columns that the joins equate, so that a = b AND b = c also relates a to c.
	equal := newColumnUnionFind(len(p.columns))
	p.root.walk(func(o *operator) {
		if len(o.equalities) == 0 {
			return
		}

		var scanned []columnID
		for _, table := range o.directlyJoinedTables() {
			scanned = append(scanned, p.columnsByTable[table]...)
		}

		for _, e := range o.equalities {
			left, right := p.withoutIntegerCasts(e.left), p.withoutIntegerCasts(e.right)
			if !e.isNullSafe && slices.Contains(scanned, left) && slices.Contains(scanned, right) {
				equal.union(left, right)
			}
		}
	})

	for i, own := range p.columnsByTable[split] {
		if k := slices.IndexFunc(p.columnsByTable[broadcast], func(id columnID) bool { return equal.inSameSet(own, id) }); k >= 0 {
			keys = append(keys, JoinKey{SplitColumn: i, BroadcastColumn: k})
		}
	}
	return keys
}

// directlyJoinedTables returns the tables whose rows reach o's output only through filters, projections, and inner or
// left joins.
func (o *operator) directlyJoinedTables() (tables []int) {
	isLeftJoin := o.name == "COMPARISON_JOIN" && stringField(o.planJSON, "join_type") == "LEFT"
	passesRowsThrough := (o.combineKind == innerJoin || isLeftJoin) && len(o.groupingSets) == 0
	if !passesRowsThrough {
		return nil
	}
	if o.scannedTable >= 0 {
		return []int{o.scannedTable}
	}

	for _, child := range o.children {
		tables = append(tables, child.directlyJoinedTables()...)
	}
	return tables
}

// withoutIntegerCasts follows casts between integer types backwards, and returns the original column.
func (p *Plan) withoutIntegerCasts(id columnID) columnID {
	for c := p.columns[id]; c.isCast && isInteger(c.typ) && isInteger(p.columns[c.sourceColumn].typ); c = p.columns[id] {
		id = c.sourceColumn
	}
	return id
}
