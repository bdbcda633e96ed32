package bound

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

// Choice is a way to divide a query's tables among batches.
type Choice struct {
	// Tables maps each divided table to the indexes of the columns that form its hash key. A table with an empty
	// key is split at arbitrary rows, and must be the only divided table. Tables that aren't in the map are read
	// in full by every batch.
	Tables map[int][]int
	// Types has one entry for each part of the key: the column whose type all tables use to hash that part. The
	// tables must agree on a type, because DuckDB's hash depends on it.
	Types []Column
}

// Column identifies a column by the index of its table, and its index in that table.
type Column struct{ Table, Index int }

func (p *Plan) typeOf(c Column) object { return p.columns[p.tables[c.Table][c.Index]].typ }

// Choices returns the valid ways to divide a query. Choices that split a single table come first. Choices with a
// hash key follow, longer keys first. One key can yield several choices, because a table that has the key may also
// be left undivided. The bytes argument gives the size of each table.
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
			seen[name] = true
			choices = append(choices, Choice{maps.Clone(c.Tables), slices.Clone(c.Types)})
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

// maxWhole limits the choices that are tried for a hash key: up to this many of the largest tables may stay
// undivided even though they have the key.
const maxWhole = 2

func (o *operator) each(visit func(*operator)) {
	visit(o)
	for _, child := range o.children {
		child.each(visit)
	}
}

// candidates returns the possible hash keys, longest first, because a longer key spreads rows more evenly. The
// join columns of two tables form a candidate, and so do the columns by which an operator groups its rows. Each of
// these columns is also a candidate on its own.
func (p *Plan) candidates(related classes, tables []int) (keys [][]columnID) {
	owner := map[columnID]int{}
	stored := map[columnID]bool{}
	for _, table := range tables {
		for _, id := range p.tables[table] {
			owner[id] = table + 1
			stored[related.find(id)] = true
		}
	}
	add := func(ids []columnID) {
		var key []columnID
		for _, id := range ids {
			id = p.origin(id)
			if stored[related.find(id)] && !slices.Contains(key, id) {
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
			l := owner[p.origin(e.left)]
			r := owner[p.origin(e.right)]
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

// hashOn adds a table to the divided tables of c, and reports whether that was possible. For every column of key,
// the table must have a column in the same set of `related`.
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
	c.Tables[table] = indexes
	c.Types = types
	return true
}
