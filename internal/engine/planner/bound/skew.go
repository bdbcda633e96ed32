package bound

import (
	"maps"
	"slices"
)

// Splittable returns the tables in which the rows of a very frequent key may be spread over several batches. Each
// of these batches must then get all rows with that key from the other tables. The choice must be valid. The
// result is empty unless all joins between divided tables are inner or left joins on `=`. In such joins a NULL key
// matches nothing, so the rows with a NULL key needn't be in one batch.
func (p *Plan) Splittable(choice Choice) []int {
	if len(choice.Tables) < 2 || p.castTables(choice) > 1 {
		return nil
	}
	c := p.newChecker(choice)
	c.plainJoins = true
	if c.check() != nil {
		return nil
	}
	return slices.DeleteFunc(slices.Sorted(maps.Keys(choice.Tables)), func(table int) bool { return p.CheckSplit(table) != nil })
}

// castTables counts the tables whose key is cast to another type for hashing. A value that doesn't fit that type
// is hashed as NULL. If two tables are cast, such a value could miss its match in the other table.
func (p *Plan) castTables(choice Choice) (n int) {
	for table, key := range choice.Tables {
		if !slices.EqualFunc(
			key,
			choice.Types,
			func(index int, hashed Column) bool { return sameType(p.typeOf(Column{table, index}), p.typeOf(hashed)) },
		) {
			n++
		}
	}
	return n
}

// equalities returns the equalities of o that may be used to join divided tables. Unless plainJoins is set, these
// are all of its equalities.
func (c *checker) equalities(o *operator) []equality {
	plainLeft := (o.name == "COMPARISON_JOIN" || o.name == "ANY_JOIN") && text(o.node, "join_type") == "LEFT"
	switch {
	case !c.plainJoins:
		return o.equal
	case o.combines == innerJoin, plainLeft:
		return slices.DeleteFunc(slices.Clone(o.equal), func(e equality) bool { return e.nullSafe })
	}
	return nil
}
