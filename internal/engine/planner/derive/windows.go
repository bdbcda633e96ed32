package derive

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/bound"
)

// Groups describes a query that has one row for each group, computed from that group's records
// alone. A stream can answer it group by group.
type Groups struct {
	// Keys is how many of a partial's first columns identify its group.
	Keys int
	// Window is the key that rises with the records' time; nil if there is none.
	Window *Window
}

// Window is a key like time_bucket(INTERVAL '10 s', ts). Times are in microseconds since
// 1970.
type Window struct {
	// Time is the time of a record, and In the start of its window: expressions over `batch`.
	Time, In string
	// Start is the start of a partial's window: an expression over the partial's columns.
	Start string
	// Of is a query for the start of the window that its parameter is in.
	Of string
	// ReadsClock means that Of depends on the time of planning.
	ReadsClock bool
}

// groups returns the groups of a query over input; nil if a row may depend on several groups. It refuses a
// subquery that must run only once.
func (d *deriver) groups(ctx context.Context, root node) (*Groups, error) {
	plan, err := d.boundPlan(ctx, root)
	if err != nil {
		return nil, ctx.Err()
	}
	if err := plan.CheckSplit(inputNumber(root)); errors.Is(err, bound.ErrVaries) {
		return nil, refuse("%v, and a stream can't compute a subquery only once: save the subquery's result in a file, and read that", err)
	}
	s := rootSpot(root, plan)
	if s.bound.Records == nil || s.bound.Records.CheckSplit(inputNumber(root)) != nil || combinesGroups(s.bound) {
		return nil, nil
	}
	g, err := d.newGrouping(ctx, s)
	if err != nil {
		return nil, ctx.Err()
	}
	groups := &Groups{Keys: len(g.keys)}
	for i, key := range g.keys {
		if groups.Window, err = g.window(ctx, key, keyName(i)); groups.Window != nil || err != nil {
			break
		}
	}
	return groups, err
}

// combinesGroups reports whether a row of a SELECT that aggregates may depend on several groups.
func combinesGroups(s *bound.Select) bool {
	m, err := s.Modifiers()
	limited := err != nil || m.Limit >= 0 || m.Offset >= 0
	return limited || m.Distinct || s.Windows || s.HasSets()
}

// instant has the expressions that convert a type of times to microseconds and back.
type instant struct{ micros, value string }

var instants = map[string]instant{
	"TIMESTAMP":                {"epoch_us(%s)", "make_timestamp(%s)"},
	"TIMESTAMP_S":              {"epoch_us(CAST(%s AS TIMESTAMP))", "make_timestamp(%s)"},
	"TIMESTAMP_MS":             {"epoch_us(CAST(%s AS TIMESTAMP))", "make_timestamp(%s)"},
	"TIMESTAMP_NS":             {"epoch_us(CAST(%s AS TIMESTAMP))", "make_timestamp(%s)"},
	"TIMESTAMP WITH TIME ZONE": {"epoch_us(%s)", "to_timestamp(%s / 1000000.0)"},
	"DATE":                     {"epoch_us(CAST(%s AS TIMESTAMP))", "CAST(make_timestamp(%s) AS DATE)"},
}

// window describes a key that is the start of a time window; nil for other keys. Name is the key's
// column in a partial.
func (g *grouping) window(ctx context.Context, key node, name string) (*Window, error) {
	if !isBucket(key) {
		return nil, nil
	}
	types, err := g.typesOf(ctx, []node{nodes(key, "children")[timeArgument], key})
	if err != nil {
		return nil, ctx.Err()
	}
	if key = g.ofInput(ctx, key); key == nil {
		return nil, ctx.Err()
	}
	time := nodes(key, "children")[timeArgument]
	over := copyOf(key)
	list(over, "children")[timeArgument] = column("at")
	texts, err := printExpressions(ctx, g.q, []node{time, over, key})
	if err != nil {
		return nil, err
	}
	from, known := instants[types[0].GetType()]
	to, also := instants[types[1].GetType()]
	if !known || !also {
		return nil, nil
	}
	finite := func(micros string) string { return fmt.Sprintf("CASE WHEN isfinite(%s) THEN %s END", texts[0], micros) }
	return &Window{
		Time: finite(fmt.Sprintf(from.micros, texts[0])), In: finite(fmt.Sprintf(to.micros, texts[2])), Start: fmt.Sprintf(to.micros, quote(name)),
		Of:         fmt.Sprintf("SELECT CAST(%s AS VARCHAR) FROM (SELECT %s AS at)", fmt.Sprintf(to.micros, texts[1]), fmt.Sprintf(from.value, "CAST(? AS BIGINT)")),
		ReadsClock: anywhere(over, isClock),
	}, nil
}

// ofInput rewrites a key as an expression over the input alone; nil unless the plan confirms that it is the key.
func (g *grouping) ofInput(ctx context.Context, key node) node {
	root := g.spot.target
	key = unqualified(key, find(root, isData)[0].node)
	plan, err := g.boundPlan(ctx, selectNode([]any{key}, tableRef(microBatch, "")))
	if err != nil || !g.spot.bound.GroupsBy(inputNumber(root), plan) {
		return nil
	}
	return key
}

// timeArgument is the index of the time among the arguments of time_bucket and date_trunc.
const timeArgument = 1

// isBucket reports whether n calls time_bucket or date_trunc, and only its time reads a column.
func isBucket(n node) bool {
	for i, argument := range nodes(n, "children") {
		if contains(argument, isClass("COLUMN_REF")) != (i == timeArgument) {
			return false
		}
	}
	return class(n) == "FUNCTION" && slices.Contains([]string{"time_bucket", "date_trunc", "datetrunc"}, functionName(n))
}
