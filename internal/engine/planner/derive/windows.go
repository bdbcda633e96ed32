package derive

import (
	"context"
	"fmt"
	"slices"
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

// groups returns the groups of a query over input; nil if a row may depend on several groups.
func (d *deriver) groups(ctx context.Context, root node) (*Groups, error) {
	s, err := d.findSpot(root)
	if err != nil || !s.root || !d.grouped(s.target) {
		return nil, ctx.Err()
	}
	n := s.target
	limits, err := readModifiers(n)
	if err != nil || limits.limit >= 0 || limits.offset >= 0 || limits.distinct ||
		n["sample"] != nil || n["qualify"] != nil || contains(n, isClass("WINDOW")) || len(list(n, "group_sets")) > 1 {
		return nil, ctx.Err()
	}
	g, err := d.newGrouping(ctx, s)
	if err != nil {
		return nil, ctx.Err()
	}
	if g.findKeys(); g.failed != nil {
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
	if key = g.ofInput(key); key == nil {
		return nil, nil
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

// ofInput rewrites an expression over the FROM as one over the input; nil if a name may mean something
// else there.
func (g *grouping) ofInput(e node) node {
	from := []any{g.spot.target["from_table"], g.spot.target["cte_map"], listOf(g.spot.outside)}
	input, same := "", true
	var aliases []string // as in SELECT ts + INTERVAL '1 hour' AS ts
	for n := range objects(from) {
		if isData(n) {
			input = fold(alias(n))
		} else if !isTable(n) {
			aliases = append(aliases, text(n, "alias"))
		}
		same = same && len(list(n, "column_name_alias")) == 0
	}
	e = rewriteNode(copyOf(e), func(n node) (node, bool) {
		if class(n) != "COLUMN_REF" {
			return n, false
		}
		parts := names(n)
		if len(parts) > 1 && fold(parts[0]) == input {
			parts = parts[1:]
		}
		same = same && hasColumn(g.columns, parts[0]) && !hasName(aliases, parts[0])
		return column(parts...), true
	})
	if !same {
		return nil
	}
	return e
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
