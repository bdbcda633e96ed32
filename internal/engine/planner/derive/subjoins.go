package derive

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/bound"
)

// A stage can be divided by only one key. If a query needs several keys, a part of its FROM clause, called a
// subjoin, is computed and stored first. The subjoin also applies the conditions on its tables, and computes the
// key expressions that the rest of the query needs. The rest is then planned in the same way. The subjoin is
// written as a subquery (nest.go), and is used only if the bound plan shows that the query's meaning is unchanged.

// tableNumber is the field of a table's node in which the table's number in the original plan is kept while tables
// are reordered. It reuses a field that doesn't affect the query's meaning.
const tableNumber = "query_location"

// divideInSteps is like divide, but may first store a subjoin if the query needs several keys. The `written`
// argument is the query before asSelect wrapped it. divideInSteps fails if the best remaining way would exceed a
// slot's memory and `written` has a large subquery. The caller should then store that subquery and try again.
func (s *spreader) divideInSteps(ctx context.Context, query, written node) (*Stage, error) {
	if !s.readsLarge(query) {
		return s.divide(ctx, query)
	}
	ways, cannot := s.ways(ctx, query)
	heavy := slices.IndexFunc(ways, func(w way) bool { return w.heavy })
	if heavy < 0 || s.fleet.Force != nil {
		heavy = len(ways)
	}
	stage, cannot := s.followFirst(ctx, query, ways[:heavy], cannot)
	if _, ok := errors.AsType[unsplittable](cannot); !ok {
		return stage, cannot
	}
	before := len(s.stages)
	if rest := s.storeSubjoin(ctx, query); rest != nil {
		if stage, err := s.planAs(ctx, rest, query); err == nil {
			return stage, nil
		}
	}
	s.stages = s.stages[:before]
	if heavy < len(ways) && ways[heavy].oversized != nil && s.largeSubquery(ctx, written) != nil {
		return nil, cannot
	}
	return s.followFirst(ctx, query, ways[heavy:], cannot)
}

// planAs plans a rewritten query, and gives its result the column names of the original query, `written`.
func (s *spreader) planAs(ctx context.Context, query, written node) (*Stage, error) {
	columns, err := s.describe(ctx, written, nil)
	if err != nil {
		return nil, err
	}
	stage, err := s.plan(ctx, query)
	if err == nil {
		stage.give(columns)
	}
	return stage, err
}

// rewriting holds a copy of a query, which is modified in place, and the plan of the original.
type rewriting struct {
	*spreader
	root     node
	original *bound.Plan
	bytes    []int64 // for each table, the size of the columns that the query uses
}

// storeSubjoin adds stages that compute and store a subjoin of a query. It returns a copy of the query that reads
// the stored result, or nil if no subjoin helps.
func (s *spreader) storeSubjoin(ctx context.Context, query node) node {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil
	}
	tables, bytes := s.sizes(query, plan)
	if !s.needsSteps(tables, bytes) {
		return nil
	}
	r := &rewriting{s, copyOf(query), plan, bytes}
	for i, t := range tablesBelow(r.root) {
		t[tableNumber] = i
	}
	graphs := r.graphs(ctx, r.root)
	for _, parts := range []func(*joinGraph) []subjoin{s.wholeJoins, (*joinGraph).subjoins} {
		for _, g := range graphs {
			if slices.ContainsFunc(parts(g), func(part subjoin) bool { return r.storePart(ctx, g, part) }) {
				return r.root
			}
		}
	}
	return nil
}

// replace overwrites the node n with the node `with`, unless that would change the query's meaning. It reports
// whether it did.
func (r *rewriting) replace(ctx context.Context, n, with node) bool {
	written := maps.Clone(n)
	overwrite(n, with)
	var numbers []int
	for _, t := range tablesBelow(r.root) {
		numbers = append(numbers, number(t[tableNumber]))
	}
	plan, err := r.boundPlan(ctx, r.root)
	same := err == nil && r.original.SameJoined(plan, numbers)
	if !same {
		overwrite(n, written)
	}
	return same
}

// graphs returns a joinGraph for each SELECT in a query that reads large tables, the outermost first. It qualifies
// the columns of these SELECTs in place.
func (r *rewriting) graphs(ctx context.Context, query node) (graphs []*joinGraph) {
	if !r.readsLarge(query) || isBare(query) {
		return nil
	}
	if len(tablesBelow(child(query, "from_table"))) > 0 {
		if j := r.readJoins(ctx, copyOf(query)); r.replace(ctx, query, j.query) {
			j.query = query
			r.pushFilters(ctx, j)
			j.groupKeys = r.groupKeys(ctx, query)
			graphs = append(graphs, r.graphOf(j, r.bytes, r.broadcastLimit(r.bytes)))
		}
	}
	for _, sub := range subqueriesOf(query) {
		graphs = append(graphs, r.graphs(ctx, sub)...)
	}
	return graphs
}

// pushFilters finds the WHERE conditions that depend on a single subquery in FROM, and moves them into that
// subquery. They then filter the rows before the subquery's exchanges.
func (r *rewriting) pushFilters(ctx context.Context, j *joined) {
	for _, name := range j.tables {
		sub := child(child(j.refs[name], "subquery"), "node")
		moves := func(c node) bool { return j.isOver(c, []string{name}) && !r.readsLarge(c) }
		conditions := whereOf(j.query)
		if kind(sub) != "SELECT_NODE" || !slices.ContainsFunc(conditions, moves) {
			continue
		}
		filtered := copyOf(sub)
		r.qualify(ctx, filtered)
		items := nodes(filtered, "select_list")
		substitute := func(n node) (node, bool) {
			if j.tableOf(n) == name && len(items) == len(j.columns[name]) {
				return aliased(copyOf(items[slices.Index(j.columns[name], names(n)[1])]), n["alias"]), true
			}
			return n, false
		}
		var rest []node
		for _, c := range conditions {
			if inner := rewriteNode(copyOf(c), substitute); moves(c) && !anywhere(inner, isVolatile) {
				setWhere(filtered, append(whereOf(filtered), inner))
			} else {
				rest = append(rest, c)
			}
		}
		setWhere(j.query, rest)
		if !r.replace(ctx, sub, filtered) {
			setWhere(j.query, conditions)
		}
	}
}

// wholeJoins returns the subjoins that contain all tables of a SELECT. They differ in which large subqueries they
// evaluate. The first evaluates all large subqueries in WHERE, each of the next evaluates a single subquery, and
// the last evaluates none.
func (s *spreader) wholeJoins(g *joinGraph) (parts []subjoin) {
	var tests []int
	for i, c := range whereOf(g.query) {
		if s.readsLarge(c) {
			tests = append(tests, i)
			parts = append(parts, subjoin{tables: g.tables, tests: []int{i}})
		}
	}
	if len(tests) > 1 {
		parts = slices.Insert(parts, 0, subjoin{tables: g.tables, tests: tests})
	}
	alternatives := slices.DeleteFunc(whereOf(g.query), func(c node) bool { return kind(c) != "CONJUNCTION_OR" })
	walkHere([]any{g.query["select_list"], listOf(alternatives)}, func(n node) bool {
		if class(n) == "SUBQUERY" && s.readsLarge(n) && g.isOver(n, g.tables) {
			parts = append(parts, subjoin{tables: g.tables, value: n})
		}
		return true
	})
	return append(parts, subjoin{tables: g.tables})
}

// storePart stores a subjoin, and makes the query read it. It changes nothing if storing would be incorrect or
// useless.
func (r *rewriting) storePart(ctx context.Context, g *joinGraph, part subjoin) bool {
	written := maps.Clone(g.query)
	before := len(r.stages)
	for _, place := range part.tables {
		outer, inner, computes := r.nest(g.joined, part, place)
		if !computes && !isWorthStoring(inner) {
			return false
		}
		if !r.replace(ctx, g.query, outer) {
			continue
		}
		if r.storeUsed(ctx, g, part, inner) == nil {
			return true
		}
		overwrite(g.query, written)
		r.stages = r.stages[:before]
		break
	}
	return false
}

// isWorthStoring reports whether a subjoin does more than filter a table. Filtering alone isn't worth a stage,
// because an exchange filters its table anyway.
func isWorthStoring(inner node) bool {
	from := child(inner, "from_table")
	return len(tablesBelow(inner)) > 1 || !isTable(from) && !isBare(child(child(from, "subquery"), "node"))
}

// storeUsed is like store, for the subquery that computes a subjoin. It stores only the columns that the rest of
// the query uses.
func (r *rewriting) storeUsed(ctx context.Context, g *joinGraph, part subjoin, inner node) error {
	columns, err := r.describe(ctx, inner, nil)
	if err != nil {
		return err
	}
	ref := find(r.root, func(n node) bool { return sameNode(n, inner) })[0].parent.parent.node
	wide := &Relation{Name: r.newName(), Columns: columns}
	r.relations[wide.Name] = wide
	overwrite(ref, tableRef(wide.Name, alias(ref)))
	rest, err := r.boundPlan(ctx, r.root)
	if err != nil {
		return err
	}
	used := rest.Uses().Read(slices.IndexFunc(tablesBelow(r.root), func(t node) bool { return sameNode(t, ref) }))
	var items []any
	origins := map[string]int64{}
	for i, item := range nodes(inner, "select_list") {
		if slices.Contains(used, i) || i == 0 && len(used) == 0 {
			items = append(items, item)
			origins[lower(item, "alias")] = r.originOf(g.joined, item)
		}
	}
	inner["select_list"] = items
	isAll := len(tablesBelow(r.root)) == 1 && rest.IsPlain()
	if isAll || len(part.tables) == len(g.tables) && !r.isLight(ctx, inner) {
		return unsplittable("the part is no easier to divide than the query")
	}
	stored, err := r.storeUnmeasured(ctx, inner)
	if err != nil {
		return err
	}
	height, share := g.estimate(part)
	stored.Bytes = height * int64(len(items))
	stored.share = share
	stored.origins = origins
	if len(items) == len(columns) {
		ref["table_name"] = stored.Name
		return nil
	}
	return r.readCopy(ctx, ref, wide, stored.Name)
}
