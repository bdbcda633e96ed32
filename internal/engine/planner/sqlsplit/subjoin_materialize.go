package sqlsplit

import (
	"context"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
)

// A stage can be divided by only one key. If a query needs several keys, a part of its FROM clause, called a subjoin,
// is computed and stored first. The subjoin also applies the conditions on its tables, and computes the key expressions
// that the rest of the query needs. The rest is then planned in the same way. The subjoin is written as a subquery
// (subjoin_extract.go), and is used only if the bound plan shows that the query's meaning is unchanged.

// tableIndexField is the field of a table's node in which the table's number in the original plan is kept while tables
// are reordered. It reuses a field that doesn't affect the query's meaning.
const tableIndexField = "query_location"

// divideWithSubjoins is like divideSelect, but may first materialize a subjoin if the query needs several keys. It
// tries the cheap strategies first, then a subjoin, and the expensive strategies last.
//
// The `written` argument is the query before wrapSetOperation wrapped it. divideWithSubjoins fails if the best
// remaining strategy would exceed a slot's memory and `written` has a large subquery. The caller should then
// materialize that subquery and try again.
func (s *stagePlanner) divideWithSubjoins(ctx context.Context, query, written node) (*Stage, error) {
	if !s.readsLargeInput(query) {
		return s.divideSelect(ctx, query)
	}

	strategies, whyNot := s.strategiesToTry(ctx, query)
	firstExpensive := slices.IndexFunc(strategies, func(w divisionStrategy) bool { return w.isExpensive })
	if firstExpensive < 0 || s.cluster.ForcedStrategies != nil {
		firstExpensive = len(strategies)
	}
	stage, whyNot := s.tryStrategies(ctx, query, strategies[:firstExpensive], whyNot)
	if !isUnsplittable(whyNot) {
		return stage, whyNot
	}

	before := len(s.stages)
	if rest := s.materializeBestSubjoin(ctx, query); rest != nil {
		if stage, err := s.planWithOriginalColumns(ctx, rest, query); err == nil {
			return stage, nil
		}
	}
	s.stages = s.stages[:before]

	exceedsMemory := firstExpensive < len(strategies) && strategies[firstExpensive].oversizedBroadcast != nil
	if exceedsMemory && s.findLargeSubquery(ctx, written) != nil {
		return nil, whyNot
	}
	return s.tryStrategies(ctx, query, strategies[firstExpensive:], whyNot)
}

// planWithOriginalColumns plans a rewritten query, and gives its result the column names of the original query,
// `written`.
func (s *stagePlanner) planWithOriginalColumns(ctx context.Context, query, written node) (*Stage, error) {
	columns, err := s.resultColumns(ctx, written, nil)
	if err != nil {
		return nil, err
	}
	stage, err := s.planQuery(ctx, query)
	if err != nil {
		return nil, err
	}
	stage.castResultTo(columns)
	return stage, nil
}

// joinRewriter holds a copy of a query, which is modified in place, and the plan of the original.
type joinRewriter struct {
	*stagePlanner
	root             node
	originalPlan     *logicalplan.Plan
	usedBytesByTable []int64 // for each table, the size of the columns that the query uses
}

// materializeBestSubjoin adds stages that compute and store a subjoin of a query. It returns a copy of the query that
// reads the stored result, or nil if no subjoin helps.
func (s *stagePlanner) materializeBestSubjoin(ctx context.Context, query node) node {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil
	}
	tables, bytes := s.tablesAndUsedBytes(query, plan)
	if !s.mayNeedMultipleStages(tables, bytes) {
		return nil
	}

	r := &joinRewriter{s, cloneNode(query), plan, bytes}
	for i, t := range allTableRefs(r.root) {
		t[tableIndexField] = i
	}

	// Take the first subjoin that works. Those with all tables of a SELECT come first.
	graphs := r.buildJoinGraphs(ctx, r.root)
	for _, parts := range []func(*joinGraph) []subjoin{s.subjoinsOfAllTables, (*joinGraph).candidateSubjoins} {
		for _, g := range graphs {
			for _, part := range parts(g) {
				if materialized := r.tryMaterializeSubjoin(ctx, g, part); materialized {
					return r.root
				}
			}
		}
	}
	return nil
}

// replaceIfEquivalent overwrites the node n with the node `with`, unless that would change the query's meaning. It
// reports whether it did.
func (r *joinRewriter) replaceIfEquivalent(ctx context.Context, n, with node) bool {
	written := maps.Clone(n)
	overwriteNode(n, with)
	var numbers []int
	for _, t := range allTableRefs(r.root) {
		numbers = append(numbers, toInt(t[tableIndexField]))
	}
	plan, err := r.boundPlan(ctx, r.root)
	same := err == nil && r.originalPlan.EqualIgnoringJoinOrder(plan, numbers)
	if !same {
		overwriteNode(n, written)
	}
	return same
}

// buildJoinGraphs returns a joinGraph for each SELECT in a query that reads large tables, the outermost first. It
// qualifies the columns of these SELECTs in place.
func (r *joinRewriter) buildJoinGraphs(ctx context.Context, query node) (graphs []*joinGraph) {
	if !r.readsLargeInput(query) || isSimpleProjection(query) {
		return nil
	}
	if len(allTableRefs(child(query, "from_table"))) > 0 {
		if j := r.normalizeJoins(ctx, cloneNode(query)); r.replaceIfEquivalent(ctx, query, j.query) {
			j.query = query
			r.pushFiltersIntoSubqueries(ctx, j)
			j.groupKeys = r.groupKeys(ctx, query)
			graphs = append(graphs, r.buildJoinGraph(j, r.usedBytesByTable, r.broadcastBreakEvenBytes(r.usedBytesByTable)))
		}
	}
	for _, sub := range directSubqueries(query) {
		graphs = append(graphs, r.buildJoinGraphs(ctx, sub)...)
	}
	return graphs
}

// pushFiltersIntoSubqueries finds the WHERE conditions that depend on a single subquery in FROM, and moves them into
// that subquery. They then filter the rows before the subquery's exchanges.
func (r *joinRewriter) pushFiltersIntoSubqueries(ctx context.Context, j *joinQuery) {
	for _, name := range j.tableAliases {
		sub := child(child(j.refsByAlias[name], "subquery"), "node")
		moves := func(c node) bool { return j.dependsOnlyOn(c, []string{name}) && !r.readsLargeInput(c) }
		conditions := whereConditions(j.query)
		if nodeType(sub) != "SELECT_NODE" || !slices.ContainsFunc(conditions, moves) {
			continue
		}

		// Rewrite each condition in terms of the subquery's own select items.
		filtered := cloneNode(sub)
		r.qualifyColumns(ctx, filtered)
		items := childNodes(filtered, "select_list")
		substitute := func(n node) (node, bool) {
			if j.aliasOfColumnRef(n) == name && len(items) == len(j.columnsByAlias[name]) {
				return setAlias(cloneNode(items[slices.Index(j.columnsByAlias[name], columnRefParts(n)[1])]), n["alias"]), true
			}
			return n, false
		}

		var rest []node
		for _, c := range conditions {
			if inner := rewriteNode(cloneNode(c), substitute); moves(c) && !anyNode(inner, isVolatile) {
				setWhere(filtered, append(whereConditions(filtered), inner))
			} else {
				rest = append(rest, c)
			}
		}
		setWhere(j.query, rest)
		if !r.replaceIfEquivalent(ctx, sub, filtered) {
			setWhere(j.query, conditions)
		}
	}
}

// subjoinsOfAllTables returns the subjoins that contain all tables of a SELECT. They differ in which large subqueries
// they evaluate. The first evaluates all large subqueries in WHERE, each of the next evaluates a single subquery, and
// the last evaluates none.
func (s *stagePlanner) subjoinsOfAllTables(g *joinGraph) (parts []subjoin) {
	var conditionIndexes []int
	for i, c := range whereConditions(g.query) {
		if s.readsLargeInput(c) {
			conditionIndexes = append(conditionIndexes, i)
			parts = append(parts, subjoin{tableAliases: g.tableAliases, subqueryConditionIndexes: []int{i}})
		}
	}
	if len(conditionIndexes) > 1 {
		parts = slices.Insert(parts, 0, subjoin{tableAliases: g.tableAliases, subqueryConditionIndexes: conditionIndexes})
	}

	alternatives := slices.DeleteFunc(whereConditions(g.query), func(c node) bool { return nodeType(c) != "CONJUNCTION_OR" })
	walkSkippingSubqueries([]any{g.query["select_list"], toAnySlice(alternatives)}, func(n node) bool {
		if nodeClass(n) == "SUBQUERY" && s.readsLargeInput(n) && g.dependsOnlyOn(n, g.tableAliases) {
			parts = append(parts, subjoin{tableAliases: g.tableAliases, subqueryToCompute: n})
		}
		return true
	})
	return append(parts, subjoin{tableAliases: g.tableAliases})
}

// tryMaterializeSubjoin stores a subjoin, and makes the query read it. It changes nothing if storing would be incorrect
// or useless.
func (r *joinRewriter) tryMaterializeSubjoin(ctx context.Context, g *joinGraph, part subjoin) bool {
	written := maps.Clone(g.query)
	before := len(r.stages)

	// Outer joins make the subquery's position in FROM matter, so try the position of each of its tables.
	for _, replacedAlias := range part.tableAliases {
		outer, inner, computes := r.extractSubjoin(g.joinQuery, part, replacedAlias)
		if !computes && !isWorthMaterializing(inner) {
			return false
		}
		if !r.replaceIfEquivalent(ctx, g.query, outer) {
			continue
		}
		if r.materializeUsedColumns(ctx, g, part, inner) == nil {
			return true
		}
		overwriteNode(g.query, written)
		r.stages = r.stages[:before]
		break
	}
	return false
}

// isWorthMaterializing reports whether a subjoin does more than filter a table. Filtering alone isn't worth a stage,
// because an exchange filters its table anyway.
func isWorthMaterializing(inner node) bool {
	from := child(inner, "from_table")
	return len(allTableRefs(inner)) > 1 || !isTable(from) && !isSimpleProjection(child(child(from, "subquery"), "node"))
}

// materializeUsedColumns is like materialize, for the subquery that computes a subjoin. It stores only the columns that
// the rest of the query uses.
func (r *joinRewriter) materializeUsedColumns(ctx context.Context, g *joinGraph, part subjoin, inner node) error {
	columns, err := r.resultColumns(ctx, inner, nil)
	if err != nil {
		return err
	}

	// Replace the subquery by a table with all its columns, and let the plan show which of them are used.
	ref := findNodes(r.root, func(n node) bool { return sameNode(n, inner) })[0].parent.parent.node
	wide := &Relation{Name: r.newTableName(), Columns: columns}
	r.relationsByName[wide.Name] = wide
	overwriteNode(ref, tableRef(wide.Name, aliasOrName(ref)))
	rest, err := r.boundPlan(ctx, r.root)
	if err != nil {
		return err
	}
	used := rest.ColumnUses().UsedColumnIndexes(slices.IndexFunc(allTableRefs(r.root), func(t node) bool { return sameNode(t, ref) }))
	var items []any
	origins := map[string]int64{}
	for i, item := range childNodes(inner, "select_list") {
		if slices.Contains(used, i) || i == 0 && len(used) == 0 {
			items = append(items, item)
			origins[lowerCaseField(item, "alias")] = r.sourceColumnBytes(g.joinQuery, item)
		}
	}
	inner["select_list"] = items

	// Materializing must leave two simpler problems, or planning would repeat this step forever.
	leavesNothing := len(allTableRefs(r.root)) == 1 && rest.IsSelectProjectJoin()
	hasAllTables := len(part.tableAliases) == len(g.tableAliases)
	if leavesNothing || hasAllTables && !r.isCheapToDivide(ctx, inner) {
		return unsplittableError("the part is no easier to divide than the query")
	}

	stored, err := r.materializeUnmeasured(ctx, inner)
	if err != nil {
		return err
	}
	height, selectivity := g.estimateSubjoinSize(part)
	stored.EstimatedBytes = height * int64(len(items))
	stored.selectivity = selectivity
	stored.sourceBytesByColumn = origins
	if len(items) == len(columns) {
		ref["table_name"] = stored.Name
		return nil
	}
	return r.redirectToCopy(ctx, ref, wide, stored.Name)
}
