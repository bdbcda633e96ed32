package bound

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

// Choice is a way to divide a query's tables among batches.
type Choice struct {
	// Tables maps each divided table to the indexes of its hash key's columns. A table without a key is split at
	// arbitrary rows, and must be the only divided table. Every batch reads the remaining tables in full.
	Tables map[int][]int
	// Types names a column for each part of the key. All tables hash that part in this column's type, because DuckDB's
	// hash depends on the type.
	Types []Column
}

// Column identifies a column by the index of its table, and its index in that table.
type Column struct{ Table, Index int }

func (p *Plan) typeOf(c Column) object { return p.columns[p.tables[c.Table][c.Index]].typ }

// Choices returns the valid ways to divide a query: first those that split a single table, and then those that use
// a hash key, longer keys first. The bytes argument gives the size of each table. One key can yield several
// choices, which differ in which of the tables with that key are divided.
func (p *Plan) Choices(bytes []int64) (choices []Choice) {
	var tables []int
	related := newClasses(len(p.columns))
	for id, c := range p.columns {
		if c.from >= 0 {
			related.join(columnID(id), c.from)
		}
	}
	p.root.each(func(o *operator) {
		if o.table >= 0 {
			tables = append(tables, o.table)
		}
		for _, e := range o.equal {
			related.join(e.left, e.right)
		}
	})
	slices.SortStableFunc(tables, func(a, b int) int { return cmp.Compare(bytes[b], bytes[a]) })
	seen := map[string]bool{}
	add := func(c Choice) {
		if name := fmt.Sprint(c); !seen[name] && p.Check(c) == nil {
			seen[name], choices = true, append(choices, Choice{maps.Clone(c.Tables), slices.Clone(c.Types)})
		}
	}
	for _, table := range tables {
		add(Choice{Tables: map[int][]int{table: nil}})
	}
	for _, key := range p.candidates(related, tables) {
		for first := range min(len(tables), maxWhole+1) {
			c := Choice{Tables: map[int][]int{}}
			for _, table := range tables[first:] {
				if p.hashOn(&c, table, key, related) {
					add(c)
				}
			}
		}
	}
	return choices
}

// maxWhole is how many of the largest tables a choice may leave undivided even though they have the hash key.
const maxWhole = 2

func (o *operator) each(visit func(*operator)) {
	visit(o)
	for _, child := range o.children {
		child.each(visit)
	}
}

// candidates returns possible hash keys: the columns on which two tables are joined, the columns of each group,
// and then each of these columns alone. A longer key has more values, so it spreads rows more evenly.
func (p *Plan) candidates(related classes, tables []int) (keys [][]columnID) {
	owner, stored := map[columnID]int{}, map[columnID]bool{}
	for _, table := range tables {
		for _, id := range p.tables[table] {
			owner[id], stored[related.find(id)] = table+1, true
		}
	}
	add := func(ids []columnID) {
		var key []columnID
		for _, id := range ids {
			if id = p.origin(id); stored[related.find(id)] && !slices.Contains(key, id) {
				key = append(key, id)
			}
		}
		for _, k := range slices.Concat([][]columnID{key}, slices.Collect(slices.Chunk(key, 1))) {
			if len(k) > 0 && !slices.ContainsFunc(keys, func(have []columnID) bool { return slices.Equal(have, k) }) {
				keys = append(keys, k)
			}
		}
	}
	p.root.each(func(o *operator) {
		for _, group := range o.groups {
			add(group)
		}
		sides := func(e equality) [2]int {
			l, r := owner[p.origin(e.left)], owner[p.origin(e.right)]
			return [2]int{min(l, r), max(l, r)}
		}
		for _, e := range o.equal {
			var key []columnID
			for _, other := range o.equal {
				if s := sides(other); s == sides(e) && (s[0] > 0 || o.combines != innerJoin) {
					key = append(key, other.left)
				}
			}
			add(key)
		}
	})
	slices.SortStableFunc(keys, func(a, b []columnID) int { return cmp.Compare(len(b), len(a)) })
	return keys
}

// origin follows casts and copies backwards, and returns the original column.
func (p *Plan) origin(id columnID) columnID {
	for p.columns[id].from >= 0 {
		id = p.columns[id].from
	}
	return id
}

// hashOn adds a table to c if the table has a related column for every column of key, and reports whether it did.
func (p *Plan) hashOn(c *Choice, table int, key []columnID, related classes) bool {
	var indexes []int
	types := slices.Clone(c.Types)
	for i, id := range key {
		index := slices.Index(p.tables[table], id)
		if index < 0 {
			index = slices.IndexFunc(p.tables[table], func(own columnID) bool { return related.same(own, id) })
		}
		own := Column{table, index}
		switch {
		case index < 0 || i < len(types) && !oneFamily(p.typeOf(types[i]), p.typeOf(own)):
			return false
		case i == len(types):
			types = append(types, own)
		case rank(p.typeOf(own)) > rank(p.typeOf(types[i])):
			types[i] = own
		}
		indexes = append(indexes, index)
	}
	c.Tables[table], c.Types = indexes, types
	return true
}
