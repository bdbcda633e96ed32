package derive

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
)

// nature is a function's effect on how a query can be split.
type nature int

const (
	// plain functions give the same value for the same arguments.
	plain nature = iota
	// aggregating functions make one value of many rows.
	aggregating
	// volatile functions may give another value each time.
	volatile
	// opaque functions hide aggregates.
	opaque
)

// known are the natures of common functions. Looking up another costs as much as planning a query.
var known = map[string]nature{
	"count_star": aggregating, "count": aggregating, "sum": aggregating, "avg": aggregating, "mean": aggregating,
	"min": aggregating, "max": aggregating, "count_if": aggregating, "median": aggregating,
	"lower": plain, "upper": plain, "length": plain, "substring": plain, "substr": plain,
	"trim": plain, "replace": plain, "concat": plain, "regexp_matches": plain, "regexp_extract": plain,
	"starts_with": plain, "date_trunc": plain, "date_part": plain, "strftime": plain, "strptime": plain,
	"round": plain, "abs": plain, "floor": plain, "ceil": plain, "struct_pack": plain,
	"list_value": plain, "struct_extract": plain, "coalesce": plain, "split_part": plain,
	"year": plain, "month": plain, "day": plain, "hour": plain, "unnest": plain,
	"now": plain, "current_date": plain, "get_current_timestamp": plain,
	"error": plain, "to_days": plain, "to_months": plain, "to_hours": plain, "to_minutes": plain, "trunc": plain,
	"random": volatile, "uuid": volatile, "gen_random_uuid": volatile,
}

// lookedUp remembers the nature of each other function of DuckDB that a query has called. A planner has
// only built-in functions, so they are few, and the same in every instance.
var lookedUp sync.Map

// natures maps the lower-case name of each function in a query to its nature.
type natures map[string]nature

func (k natures) of(n node) nature { return k[functionName(n)] }

func (k natures) isAggregate(n node) bool { return class(n) == "FUNCTION" && k.of(n) == aggregating }

func (k natures) isOpaque(n node) bool { return class(n) == "FUNCTION" && k.of(n) == opaque }

// functionName returns the name of a call, in lower case.
func functionName(n node) string { return lower(n, "function_name") }

// lookUp finds the nature of every function that is called in a tree. Within names the
// macros whose definitions led here.
func lookUp(ctx context.Context, q Querier, v any, within ...string) (natures, error) {
	found := natures{}
	var unknown []string
	for n := range objects(v) {
		if class(n) == "FUNCTION" && n["is_operator"] != true {
			name := functionName(n)
			found[name] = max(found[name], known[name])
		}
	}
	for name, k := range found {
		if _, ok := known[name]; ok || k != plain {
			continue
		}
		if earlier, ok := lookedUp.Load(name); ok && len(within) == 0 {
			found[name] = earlier.(nature)
		} else {
			unknown = append(unknown, name)
		}
	}
	if len(unknown) == 0 {
		return found, nil
	}
	rows, err := q.Rows(ctx, `SELECT lower(function_name), string_agg(DISTINCT function_type),
		coalesce(string_agg(DISTINCT stability), ''), coalesce(any_value(macro_definition), '')
		FROM duckdb_functions() WHERE lower(function_name) IN (`+repeated("CAST(? AS VARCHAR)", len(unknown))+`) GROUP BY 1 ORDER BY 1`, unknown...)
	if err != nil {
		return nil, fmt.Errorf("look up functions: %w", err)
	}
	for _, r := range rows {
		switch name, types, stability, macro := r[0], r[1], r[2], r[3]; {
		case strings.Contains(types, "aggregate"):
			found[name] = aggregating
		case strings.Contains(stability, "VOLATILE"):
			found[name] = volatile
		case slices.Contains(within, name): // the macro calls a built-in function of its own name
		case strings.Contains(types, "macro") && macro != "":
			if found[name], err = macroNature(ctx, q, macro, append(within, name)); err != nil {
				return nil, err
			}
		}
		if len(within) == 0 { // inside a macro, a name may have another meaning
			lookedUp.Store(r[0], found[r[0]])
		}
	}
	return found, nil
}

// macroNature returns opaque if a macro does more than compute on its arguments.
func macroNature(ctx context.Context, q Querier, definition string, within []string) (nature, error) {
	body, err := parse(ctx, q, "SELECT "+definition)
	if err != nil {
		return opaque, context.Cause(ctx) // a macro that can't be parsed is not split
	}
	inner, err := lookUp(ctx, q, body, within...)
	if err != nil || anywhere(body, func(n node) bool { return inner.of(n) != plain }) {
		return opaque, err
	}
	return plain, nil
}
