package logicalplan

import "slices"

// KeyedQueryInfo describes a plan that never combines rows with different values of a key. A stream can run such a
// plan over one time window after the other.
type KeyedQueryInfo struct {
	// GroupingCount counts the aggregations, grouping sets, window functions and DISTINCTs over the table's rows.
	GroupingCount int
	// DependsOnOtherGroups means that an output row may depend on more records than those of one GROUP BY group. A
	// window function is an example.
	DependsOnOtherGroups bool
	// KeyResultColumns are the indexes of the result's columns that hold the key.
	KeyResultColumns []int
}

// CheckKeyedBy returns an error if the plan combines rows of a table that have different keys. It ignores the order of
// the result.
//
// The key is specified as the plan of a second query, which reads only that table. Each output column of that query is
// an equivalent way to write the key, such as the start and the end of a time window.
func (p *Plan) CheckKeyedBy(table int, key *Plan) (k KeyedQueryInfo, err error) {
	own := p.newHasherOverTable(table)
	wanted := key.newHasherOverTable(0).hashColumns(key.root.outputColumns)
	isKey := func(id columnID) bool { return slices.Contains(wanted, own.hashColumn(id)) }

	// Run the usual check for a table that is split at arbitrary rows, but accept each group that includes the key.
	c := &partitionChecker{Plan: p, partitioning: Partitioning{KeyColumnsByTable: map[int][]int{table: nil}}}
	c.isGroupInOneBatch = func(o *operator, group []columnID) bool {
		if o.name == opOrderBy {
			return true
		}
		k.GroupingCount++
		k.DependsOnOtherGroups = k.GroupingCount > 1 || o.name != opAggregate
		return slices.ContainsFunc(group, isKey)
	}
	err = c.check()

	for i, id := range p.root.outputColumns {
		if isKey(id) {
			k.KeyResultColumns = append(k.KeyResultColumns, i)
		}
	}
	return k, err
}

// ScansTableRepeatedly reports whether a plan reads a table more than once, through a WITH query.
func (p *Plan) ScansTableRepeatedly(table int) bool {
	scans := func(o *operator) bool {
		return o.anyInSubtree(func(o *operator) bool { return o.scannedTable == table })
	}
	return p.root.anyInSubtree(func(o *operator) bool {
		first := slices.IndexFunc(o.children, scans)
		return first >= 0 && slices.ContainsFunc(o.children[first+1:], scans)
	})
}

// DistinctNormalizers returns the functions that SELECT DISTINCT applies to each column before comparing it, such as
// collations. The map is keyed by column index, and lists the outermost function first.
func (p *Plan) DistinctNormalizers() map[int][]string {
	all := map[int][]string{}
	for _, e := range objectsField(p.root.planJSON, "distinct_targets") {
		var functions []string
		for ; len(objectsField(e, "children")) == 1; e = objectsField(e, "children")[0] {
			functions = append(functions, stringField(e, "name"))
		}
		all[jsonInt(e["index"])] = functions
	}
	return all
}
