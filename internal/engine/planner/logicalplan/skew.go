package logicalplan

import (
	"maps"
	"slices"
)

// SkewSplittableTables returns the tables in which the rows of a very frequent key may be spread over several batches.
// Each of these batches must then get all rows with that key from the other tables. The partitioning must be valid. The
// result is empty unless all joins between divided tables are inner or left joins on `=`. In such joins a NULL key
// matches nothing, so the rows with a NULL key needn't be in one batch.
func (p *Plan) SkewSplittableTables(partitioning Partitioning) []int {
	if len(partitioning.KeyColumnsByTable) < 2 || p.countTablesWithCastKey(partitioning) > 1 {
		return nil
	}

	c := p.newPartitionChecker(partitioning)
	c.onlyPlainEquiJoins = true
	if c.check() != nil {
		return nil
	}

	// A table qualifies if the query would also be correct with only that table split, at arbitrary rows.
	dividedTables := slices.Sorted(maps.Keys(partitioning.KeyColumnsByTable))
	return slices.DeleteFunc(dividedTables, func(table int) bool { return p.CheckArbitrarySplit(table) != nil })
}

// countTablesWithCastKey counts the tables whose key is cast to another type for hashing. A value that doesn't fit that
// type is hashed as NULL. If two tables are cast, such a value could miss its match in the other table.
func (p *Plan) countTablesWithCastKey(partitioning Partitioning) (n int) {
	for table, key := range partitioning.KeyColumnsByTable {
		hasKeyType := func(index int, hashed TableColumn) bool {
			return sameType(p.columnType(TableColumn{table, index}), p.columnType(hashed))
		}
		if !slices.EqualFunc(key, partitioning.KeyTypeColumns, hasKeyType) {
			n++
		}
	}
	return n
}

// usableJoinEqualities returns the equalities of o that may be used to join divided tables. Unless onlyPlainEquiJoins
// is set, these are all of its equalities.
func (c *partitionChecker) usableJoinEqualities(o *operator) []columnEquality {
	plainLeft := (o.name == "COMPARISON_JOIN" || o.name == "ANY_JOIN") && stringField(o.planJSON, "join_type") == "LEFT"
	switch {
	case !c.onlyPlainEquiJoins:
		return o.equalities
	case o.combineKind == innerJoin, plainLeft:
		return slices.DeleteFunc(slices.Clone(o.equalities), func(e columnEquality) bool { return e.isNullSafe })
	}
	return nil
}
