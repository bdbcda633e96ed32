package bound

import "slices"

// Keyed describes a plan that never combines rows with different values of a key. A stream can run such a
// plan over one time window after the other.
type Keyed struct {
	// Groupings counts the aggregations, grouping sets, window functions and DISTINCTs over the table's rows.
	Groupings int
	// Ranks means that an output row may depend on more records than those of one GROUP BY group. A window
	// function is an example.
	Ranks bool
	// Columns are the indexes of the answer's columns that hold the key.
	Columns []int
}

// KeyedBy returns an error if the plan combines rows of a table that have different keys. The key is given as the
// plan of a second query, which reads only that table. Each output column of that query is an equivalent way to
// write the key. KeyedBy ignores the order of the answer.
func (p *Plan) KeyedBy(table int, key *Plan) (k Keyed, err error) {
	own := p.meaningsOver(table)
	wanted := key.meaningsOver(0).ofColumns(key.root.out)
	isKey := func(id columnID) bool { return slices.Contains(wanted, own.ofColumn(id)) }
	c := &checker{Plan: p, choice: Choice{Tables: map[int][]int{table: nil}}}
	c.isComplete = func(o *operator, group []columnID) bool {
		if o.name == order {
			return true
		}
		k.Groupings++
		k.Ranks = k.Groupings > 1 || o.name != aggregate
		return slices.ContainsFunc(group, isKey)
	}
	err = c.check()
	for i, id := range p.root.out {
		if isKey(id) {
			k.Columns = append(k.Columns, i)
		}
	}
	return k, err
}

// Rescans reports whether a plan reads a table more than once, through a WITH query.
func (p *Plan) Rescans(table int) bool {
	scans := func(o *operator) bool { return o.has(func(o *operator) bool { return o.table == table }) }
	return p.root.has(func(o *operator) bool {
		first := slices.IndexFunc(o.children, scans)
		return first >= 0 && slices.ContainsFunc(o.children[first+1:], scans)
	})
}

// Normalizers returns the functions that SELECT DISTINCT applies to each column before comparing it, such as
// collations. The map is keyed by column index, and lists the outermost function first.
func (p *Plan) Normalizers() map[int][]string {
	all := map[int][]string{}
	for _, e := range objects(p.root.node, "distinct_targets") {
		var functions []string
		for ; len(objects(e, "children")) == 1; e = objects(e, "children")[0] {
			functions = append(functions, text(e, "name"))
		}
		all[number(e["index"])] = functions
	}
	return all
}
