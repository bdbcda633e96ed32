package bound

import "slices"

// Keyed describes a plan that never combines rows with different values of a key. A stream can run such a
// plan over one time window after the other.
type Keyed struct {
	// Groupings counts the aggregations, grouping sets, window functions and DISTINCTs over the table's rows.
	Groupings int
	// Ranks means that a row of the answer may depend on other rows than those of one group of a GROUP BY.
	Ranks bool
	// Column is the key's index in the answer; -1 if the answer lacks it.
	Column int
}

// KeyedBy returns an error if a plan combines rows of a table that differ in a key. The key is the first column
// of another query, which reads only that table. The order of the answer is ignored.
func (p *Plan) KeyedBy(table int, key *Plan) (k Keyed, err error) {
	own, wanted := p.meaningsOver(table), key.meaningsOver(0).ofColumn(key.root.out[0])
	c := &checker{Plan: p, choice: Choice{Tables: map[int][]int{table: nil}}}
	c.isComplete = func(o *operator, group []columnID) bool {
		if o.name == order {
			return true
		}
		k.Groupings++
		k.Ranks = k.Groupings > 1 || o.name != aggregate
		return slices.Contains(own.ofColumns(group), wanted)
	}
	err = c.check()
	k.Column = slices.Index(own.ofColumns(p.root.out), wanted)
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

// Normalizers returns the functions through which a SELECT DISTINCT compares its columns, by the column's index and
// outermost first. They apply collations, for example.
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
