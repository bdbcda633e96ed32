package logicalplan

import (
	"errors"
	"fmt"
	"slices"
)

// This file checks whether a Partitioning is valid, which means that running the query over each batch and
// concatenating the outputs gives the query's result. A table is divided if each batch receives only some of its rows.
//
// The check walks the plan from the leaves to the root, and derives a list of partitionKeys for the output of each
// operator:
//
//   - With no key, every batch computes all rows.
//   - With one key, each row is in exactly one batch. The root must be in this state.
//   - With several keys, the output lacks the rows that would combine inputs from different batches. That is valid
//     only if a later condition equates the keys, because the condition would remove the missing rows anyway.
//
// For example, take FROM a, b WHERE a.x = b.y, with a hashed by x and b hashed by y. The cross product has the two keys
// (x) and (y), and the filter merges them into one. A GROUP BY above the filter is valid only if it includes x or y,
// because a group could otherwise span batches.

// columnUnionFind is a union-find structure that partitions columns into disjoint sets.
type columnUnionFind []columnID

func newColumnUnionFind(n int) columnUnionFind {
	c := make(columnUnionFind, n)
	for i := range c {
		c[i] = columnID(i)
	}
	return c
}

func (c columnUnionFind) findRoot(id columnID) columnID {
	for c[id] != id {
		c[id] = c[c[id]]
		id = c[id]
	}
	return id
}

func (c columnUnionFind) union(a, b columnID) { c[c.findRoot(a)] = c.findRoot(b) }

func (c columnUnionFind) inSameSet(a, b columnID) bool { return c.findRoot(a) == c.findRoot(b) }

// partitionKey lists the columns of the hash key that assigns each row to a batch. If the list is empty, a row may be
// in any batch.
type partitionKey []columnID

// partitionChecker checks whether a plan still gives the same result when its tables are divided according to a
// Partitioning.
type partitionChecker struct {
	*Plan
	partitioning Partitioning
	// equalColumnsByKeyPart has an entry for each column of the hash key. The entry records which of the plan's columns
	// are known to be equal after conversion to the type in which that part of the key is hashed.
	equalColumnsByKeyPart []columnUnionFind
	// isGroupInOneBatch reports whether all rows of each group are in one batch. It is optional. If it is set, the
	// checker calls it instead of comparing the group's columns with the hash key.
	isGroupInOneBatch func(o *operator, group []columnID) bool
	// onlyPlainEquiJoins means that two divided tables may be joined only by an inner or left join on `=`.
	onlyPlainEquiJoins bool
}

// ErrTableNotScanned says that a query names a table, but never scans it.
var ErrTableNotScanned = errors.New("its answer doesn't depend on the records")

// ErrNondeterministic is wrapped in the error returned when a subquery may give different rows each time it runs.
var ErrNondeterministic = errors.New("could give each batch other rows")

// CheckPartitioning returns an error if dividing the tables in the given way would change the query's result.
func (p *Plan) CheckPartitioning(partitioning Partitioning) error {
	return p.newPartitionChecker(partitioning).check()
}

func (p *Plan) newPartitionChecker(partitioning Partitioning) *partitionChecker {
	c := &partitionChecker{Plan: p, partitioning: partitioning}
	for _, key := range partitioning.KeyTypeColumns {
		equal := newColumnUnionFind(len(p.columns))
		for id := range p.columns {
			if p.isKeyPreservingCast(&p.columns[id], p.columnType(key)) {
				equal.union(columnID(id), p.columns[id].sourceColumn)
			}
		}
		c.equalColumnsByKeyPart = append(c.equalColumnsByKeyPart, equal)
	}
	return c
}

func (c *partitionChecker) check() error {
	keys, err := c.deriveOutputPartitioning(c.root)
	switch {
	case err != nil:
		return err
	case len(keys) == 0:
		return ErrTableNotScanned
	case len(keys) > 1:
		return errors.New("its join compares rows that have no key in common")
	}
	return nil
}

// CheckArbitrarySplit is like CheckPartitioning, for the partitioning that splits one table at arbitrary rows.
func (p *Plan) CheckArbitrarySplit(table int) error {
	return p.CheckPartitioning(Partitioning{KeyColumnsByTable: map[int][]int{table: nil}})
}

// TablesRequiredForOutput returns the divided tables that must have rows in a batch for the batch to produce output. If
// a key value doesn't occur in one of these tables, rows with that value can be dropped from the other divided tables.
// The partitioning must be valid.
func (p *Plan) TablesRequiredForOutput(partitioning Partitioning) (tables []int) {
	var visit func(o *operator)
	visit = func(o *operator) {
		if _, divided := partitioning.KeyColumnsByTable[o.scannedTable]; divided {
			tables = append(tables, o.scannedTable)
		}
		for i, child := range o.children {
			if o.combineKind == innerJoin || o.combineKind == leftJoin && i == 0 {
				visit(child)
			}
		}
	}
	visit(p.root)
	return tables
}

// deriveOutputPartitioning returns the partition keys of an operator's output, which describe how its rows are divided
// among batches.
func (c *partitionChecker) deriveOutputPartitioning(o *operator) (keys []partitionKey, err error) {
	children := make([][]partitionKey, len(o.children))
	for i, child := range o.children {
		children[i], err = c.deriveOutputPartitioning(child)
		if err != nil {
			return nil, err
		}
	}

	switch {
	case o.scannedTable >= 0:
		return c.tablePartitioning(o.scannedTable), nil
	case o.combineKind == innerJoin, c.isLateralOverSplitTable(o, children):
		keys = c.mergeEqualKeys(slices.Concat(children...), c.usableJoinEqualities(o))
	case o.combineKind == leftJoin:
		keys, err = c.checkLeftJoin(o, children[0], children[1])
	default:
		keys, err = c.checkFullJoinOrUnion(o, children)
	}
	if err != nil {
		return nil, err
	}

	// Every batch computes all rows of this operator, so they must be the same each time.
	if len(keys) == 0 {
		if cause := c.nondeterminismCause(o); cause != "" {
			return nil, fmt.Errorf("%s %w", cause, ErrNondeterministic)
		}
		return keys, nil
	}

	for _, group := range o.groupingSets {
		if len(keys) > 1 || !c.isGroupColocated(o, keys[0], group) {
			return nil, c.newCrossBatchError(o, groupingOperatorNames[o.name]+" needs all records at once")
		}
	}
	return keys, nil
}

// isLateralOverSplitTable reports whether o is a lateral inner join in which only the subquery reads a divided table,
// and that table is split at arbitrary rows. Every batch then has the whole left side, so each row of the divided
// table finds all of its matches.
func (c *partitionChecker) isLateralOverSplitTable(o *operator, children [][]partitionKey) bool {
	lateral := o.name == "DELIM_JOIN" && stringField(o.planJSON, "join_type") == "INNER"
	return lateral && len(c.partitioning.KeyTypeColumns) == 0 && len(children[0]) == 0
}

// groupingOperatorNames maps each operator that groups rows to its name in error messages.
var groupingOperatorNames = map[string]string{
	opAggregate: "an aggregate", opWindow: "a window function", opDistinct: "DISTINCT", opOrderBy: "ORDER BY", opLimit: "LIMIT",
	"SAMPLE": "a sample", "UNION": "UNION", "INTERSECT": "INTERSECT", "EXCEPT": "EXCEPT",
	"POSITIONAL_JOIN": "a positional join", "RECURSIVE_CTE": "a recursive query",
}

// tablePartitioning returns the partition key of a table that the partitioning divides. It returns nil if every batch
// reads the whole table.
func (c *partitionChecker) tablePartitioning(table int) []partitionKey {
	key, divided := c.partitioning.KeyColumnsByTable[table]
	if !divided {
		return nil
	}
	s := partitionKey{}
	for _, index := range key {
		s = append(s, c.columnsByTable[table][index])
	}
	return []partitionKey{s}
}

// mergeEqualKeys records the given equalities, which must hold in all rows. It then returns the partition keys without
// duplicates. Two partition keys are duplicates if their keys are known to be equal.
func (c *partitionChecker) mergeEqualKeys(keys []partitionKey, equalities []columnEquality) (merged []partitionKey) {
	for _, e := range equalities {
		for _, equal := range c.equalColumnsByKeyPart {
			equal.union(e.left, e.right)
		}
	}

	for _, key := range keys {
		isDuplicate := func(other partitionKey) bool {
			isPartEqual := func(i int) bool { return c.equalColumnsByKeyPart[i].inSameSet(key[i], other[i]) }
			return len(other) > 0 && c.holdsForAllKeyParts(key, isPartEqual)
		}
		if !slices.ContainsFunc(merged, isDuplicate) {
			merged = append(merged, key)
		}
	}
	return merged
}

// holdsForAllKeyParts reports whether s has a key and holds(i) is true for every column i of that key.
func (c *partitionChecker) holdsForAllKeyParts(key partitionKey, holds func(i int) bool) bool {
	for i := range key {
		if !holds(i) {
			return false
		}
	}
	return len(key) > 0
}

// isGroupColocated reports whether rows with the same values in the group's columns always land in the same batch.
func (c *partitionChecker) isGroupColocated(o *operator, key partitionKey, group []columnID) bool {
	if c.isGroupInOneBatch != nil {
		return c.isGroupInOneBatch(o, group)
	}
	return c.holdsForAllKeyParts(key, func(i int) bool {
		return slices.ContainsFunc(group, func(id columnID) bool { return c.equalColumnsByKeyPart[i].inSameSet(id, key[i]) })
	})
}

// areJoinSidesColocated reports whether a join's equalities guarantee that matching left and right rows are in the same
// batch.
func (c *partitionChecker) areJoinSidesColocated(left, right partitionKey, equalities []columnEquality) bool {
	return len(right) > 0 && c.holdsForAllKeyParts(left, func(i int) bool {
		return slices.ContainsFunc(equalities, func(e columnEquality) bool {
			return c.equalColumnsByKeyPart[i].inSameSet(e.left, left[i]) && c.equalColumnsByKeyPart[i].inSameSet(e.right, right[i])
		})
	})
}

// checkLeftJoin checks a join in which each left row needs all of its matches. If the right side is divided, the left
// side must be divided by the same key. Otherwise every batch would output the same left rows.
func (c *partitionChecker) checkLeftJoin(o *operator, left, right []partitionKey) ([]partitionKey, error) {
	if len(right) == 0 {
		return left, nil
	}

	equalities := c.usableJoinEqualities(o)
	// If the query uses the value of the mark join's result, as NOT IN does, a NULL key in any batch could change
	// that value. So only the equalities that match NULL with NULL count.
	if o.markJoinColumn >= 0 && c.columns[o.markJoinColumn].isRead {
		equalities = slices.DeleteFunc(slices.Clone(equalities), func(e columnEquality) bool { return !e.isNullSafe })
	}

	if o.children[0].name == "DELIM_GET" {
		// In this case, the left side supplies the outer query's values to a correlated subquery. Each batch
		// computes wrong rows for the values that belong to other batches. Those rows are harmless: the join with
		// the outer query must match on the same key, so it drops them.
		var key partitionKey
		for i := range right[0] {
			equatesKeyPart := func(e columnEquality) bool { return c.equalColumnsByKeyPart[i].inSameSet(e.right, right[0][i]) }
			if at := slices.IndexFunc(equalities, equatesKeyPart); at >= 0 {
				key = append(key, equalities[at].left)
			}
		}
		if len(key) == len(right[0]) {
			left = []partitionKey{key}
		}
	}

	isColocatedWithRight := func(s partitionKey) bool { return c.areJoinSidesColocated(s, right[0], equalities) }
	if len(right) > 1 || !slices.ContainsFunc(left, isColocatedWithRight) {
		return nil, c.newCrossBatchError(o, "an outer join or a subquery needs all records of a table at once")
	}
	return left, nil
}

// checkFullJoinOrUnion checks a full join or a union. Either all of its children must be divided, or none. The output
// has no hash key, because a full join can set keys to NULL.
func (c *partitionChecker) checkFullJoinOrUnion(o *operator, children [][]partitionKey) ([]partitionKey, error) {
	all := slices.Concat(children...)
	if len(all) == 0 {
		return nil, nil
	}

	// The children can't be divided without a hash key: they would all read the same table, and the batches would
	// interleave their rows. With a key, each child must have exactly one partition key.
	lacksSingleKey := func(keys []partitionKey) bool { return len(keys) != 1 }
	areAllHashed := len(c.partitioning.KeyTypeColumns) > 0 && !slices.ContainsFunc(children, lacksSingleKey)
	if !areAllHashed || o.combineKind == fullJoin && !c.areJoinSidesColocated(all[0], all[1], o.equalities) {
		return nil, c.newCrossBatchError(o, "a full join or a union needs all records of a table at once")
	}
	return []partitionKey{{}}, nil
}
