package derive

// modifiers rewrites DISTINCT, ORDER BY and LIMIT of a SELECT that aggregates.
func (g *grouping) modifiers() any {
	modifiers := copyValue(g.spot.target["modifiers"])
	walk(modifiers, func(m node) bool {
		for _, o := range nodes(m, "orders") {
			o["expression"] = g.order(child(o, "expression"))
		}
		return false
	})
	return modifiers
}

// order rewrites a term of ORDER BY. A term that means an item becomes the item's number, and any
// other an expression over the keys and aggregates.
func (g *grouping) order(e node) node {
	switch class(e) {
	case "STAR", "CONSTANT":
		return e
	case "COLLATE":
		e["child"] = g.nestedOrder(child(e, "child"))
		return e
	}
	if i := g.itemNamed(plainName(e)); i >= 0 {
		return integer(i + 1)
	}
	e = g.resolve(e)
	same := canonical(e)
	for i := range g.items {
		if canonical(g.item(i)) == same {
			return integer(i + 1)
		}
	}
	return g.overGroups(e)
}

// nestedOrder rewrites the operand of a COLLATE. A name there means a column first, so an item of
// that name must be the column.
func (g *grouping) nestedOrder(e node) node {
	name := plainName(e)
	if i := g.itemNamed(name); i >= 0 && g.base[name] && canonical(g.resolve(g.items[i])) != canonical(column(name)) {
		g.fail(unsplittable("its ORDER BY means one of several columns named " + name))
	}
	return g.overGroups(g.resolve(e))
}
