package logicalplan

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

// This file enumerates the ways to divide a query's tables among batches. It proposes candidates, and keeps those that
// CheckPartitioning accepts. A candidate either splits one table at arbitrary rows, which needs no shuffle, or hashes
// one or more tables by a key that the query joins or groups by.

// Partitioning is a way to divide a query's tables among batches.
type Partitioning struct {
	// KeyColumnsByTable maps each divided table to the indexes of the columns that form its hash key. A table with an
	// empty key is split at arbitrary rows, and must be the only divided table. Tables that aren't in the map are read
	// in full by every batch.
	KeyColumnsByTable map[int][]int
	// KeyTypeColumns has one entry for each part of the key: the column whose type all tables use to hash that part.
	// The tables must agree on a type, because DuckDB's hash depends on it.
	KeyTypeColumns []TableColumn
}

// TableColumn identifies a column by the index of its table, and its index in that table.
type TableColumn struct{ Table, Index int }

func (p *Plan) columnType(c TableColumn) jsonObject {
	return p.columns[p.columnsByTable[c.Table][c.Index]].typ
}

// ValidPartitionings returns the valid ways to divide a query. Partitionings that split a single table come first.
// Partitionings with a hash key follow, longer keys first. One key can yield several partitionings, because a table
// that has the key may also be left undivided. The tableBytes argument gives the size of each table.
func (p *Plan) ValidPartitionings(tableBytes []int64) (valid []Partitioning) {
	// List the tables, largest first. Two columns are related if one is a cast or a copy of the other, or if the query
	// equates them.
	var tables []int
	related := newColumnUnionFind(len(p.columns))
	for id, c := range p.columns {
		if c.sourceColumn >= 0 {
			related.union(columnID(id), c.sourceColumn)
		}
	}
	p.root.walk(func(o *operator) {
		if o.scannedTable >= 0 {
			tables = append(tables, o.scannedTable)
		}
		for _, e := range o.equalities {
			related.union(e.left, e.right)
		}
	})
	slices.SortStableFunc(tables, func(a, b int) int { return cmp.Compare(tableBytes[b], tableBytes[a]) })

	seen := map[string]bool{}
	add := func(c Partitioning) {
		if name := fmt.Sprint(c); !seen[name] && p.CheckPartitioning(c) == nil {
			seen[name] = true
			valid = append(valid, Partitioning{maps.Clone(c.KeyColumnsByTable), slices.Clone(c.KeyTypeColumns)})
		}
	}

	for _, table := range tables {
		add(Partitioning{KeyColumnsByTable: map[int][]int{table: nil}})
	}

	// For each key, leave out the largest tables before `first`, and hash the others, adding one table at a time.
	for _, key := range p.candidateHashKeys(related, tables) {
		for first := range min(len(tables), maxUnpartitionedKeyedTables+1) {
			c := Partitioning{KeyColumnsByTable: map[int][]int{}}
			for _, table := range tables[first:] {
				if p.tryHashPartition(&c, table, key, related) {
					add(c)
				}
			}
		}
	}
	return valid
}

// maxUnpartitionedKeyedTables limits the partitionings that are tried for a hash key: up to this many of the largest
// tables may stay undivided even though they have the key.
const maxUnpartitionedKeyedTables = 2

func (o *operator) walk(visit func(*operator)) {
	visit(o)
	for _, child := range o.children {
		child.walk(visit)
	}
}

// candidateHashKeys returns the possible hash keys, longest first, because a longer key spreads rows more evenly. The
// join columns of two tables form a candidate, and so do the columns by which an operator groups its rows. Each of
// these columns is also a candidate on its own.
func (p *Plan) candidateHashKeys(related columnUnionFind, tables []int) (keys [][]columnID) {
	owner := map[columnID]int{}   // the number of a column's table plus 1, so that a computed column has 0
	stored := map[columnID]bool{} // the sets of related columns that include a column of a table
	for _, table := range tables {
		for _, id := range p.columnsByTable[table] {
			owner[id] = table + 1
			stored[related.findRoot(id)] = true
		}
	}

	add := func(ids []columnID) {
		var key []columnID
		for _, id := range ids {
			id = p.originalColumn(id)
			if stored[related.findRoot(id)] && !slices.Contains(key, id) {
				key = append(key, id)
			}
		}
		for _, k := range slices.Concat([][]columnID{key}, slices.Collect(slices.Chunk(key, 1))) {
			if len(k) > 0 && !slices.ContainsFunc(keys, func(have []columnID) bool { return slices.Equal(have, k) }) {
				keys = append(keys, k)
			}
		}
	}

	p.root.walk(func(o *operator) {
		for _, group := range o.groupingSets {
			add(group)
		}

		// Equalities between the same two tables form one key. An inner join counts only if both columns come from
		// tables.
		sides := func(e columnEquality) [2]int {
			l := owner[p.originalColumn(e.left)]
			r := owner[p.originalColumn(e.right)]
			return [2]int{min(l, r), max(l, r)}
		}
		for _, e := range o.equalities {
			var key []columnID
			for _, other := range o.equalities {
				if s := sides(other); s == sides(e) && (s[0] > 0 || o.combineKind != innerJoin) {
					key = append(key, other.left)
				}
			}
			add(key)
		}
	})

	slices.SortStableFunc(keys, func(a, b []columnID) int { return cmp.Compare(len(b), len(a)) })
	return keys
}

// originalColumn follows casts and copies backwards, and returns the original column.
func (p *Plan) originalColumn(id columnID) columnID {
	for p.columns[id].sourceColumn >= 0 {
		id = p.columns[id].sourceColumn
	}
	return id
}

// tryHashPartition adds a table to the divided tables of c, and reports whether that was possible. For every column of
// key, the table must have a column in the same set of `related`.
func (p *Plan) tryHashPartition(c *Partitioning, table int, key []columnID, related columnUnionFind) bool {
	var indexes []int
	types := slices.Clone(c.KeyTypeColumns)
	for i, id := range key {
		index := slices.Index(p.columnsByTable[table], id)
		if index < 0 {
			index = slices.IndexFunc(p.columnsByTable[table], func(own columnID) bool { return related.inSameSet(own, id) })
		}

		own := TableColumn{table, index}
		switch {
		case index < 0 || i < len(types) && !inSameTypeFamily(p.columnType(types[i]), p.columnType(own)):
			return false
		case i == len(types):
			types = append(types, own)
		case keyTypeRank(p.columnType(own)) > keyTypeRank(p.columnType(types[i])):
			types[i] = own
		}
		indexes = append(indexes, index)
	}

	c.KeyColumnsByTable[table] = indexes
	c.KeyTypeColumns = types
	return true
}
