package sqlsplit

import (
	"context"
	"fmt"
	"regexp"
	"slices"
)

// StrategyEnumerator replaces the cost model in tests, so that every valid strategy to divide a query gets run. A test
// plans and runs one query repeatedly until Next returns false. In each plan, every SELECT uses the cheapest strategy
// that has not run yet. The zero value is ready for use, by one planner at a time.
type StrategyEnumerator struct {
	// hasRunByStrategy records whether each known strategy has run. The key consists of the SELECT's text and its
	// partitioning.
	hasRunByStrategy map[string]bool
	newInLatestPlan  []string // the strategies that the latest plan uses for the first time
}

// generatedTablePattern matches the numbered part of a generated table name. The number depends on how other SELECTs
// were divided, so it is left out of the keys of StrategyEnumerator.hasRunByStrategy.
var generatedTablePattern = regexp.MustCompile(`__t[0-9_]+`)

// beginPlan must be called before each plan. It does nothing if e is nil.
func (e *StrategyEnumerator) beginPlan() {
	if e != nil {
		e.newInLatestPlan = nil
	}
}

// skipTriedStrategies drops the leading strategies that have already run, and returns the rest. If all strategies have
// run, it returns the whole list.
func (e *StrategyEnumerator) skipTriedStrategies(
	ctx context.Context, q Querier, query node, strategies []divisionStrategy,
) []divisionStrategy {
	text, _ := printQuery(ctx, q, query) // can't fail: boundPlan has already printed the query
	text = generatedTablePattern.ReplaceAllString(text, "")
	if e.hasRunByStrategy == nil {
		e.hasRunByStrategy = map[string]bool{}
	}

	names := make([]string, len(strategies))
	for i, w := range strategies {
		names[i] = fmt.Sprint(text, w.merge, w.tableKeys)
		if !e.hasRunByStrategy[names[i]] { // register a new strategy, so that StrategyCounts includes it
			e.hasRunByStrategy[names[i]] = false
		}
	}

	first := slices.IndexFunc(names, func(name string) bool { return !e.hasRunByStrategy[name] })
	if first < 0 {
		return strategies
	}
	e.newInLatestPlan = append(e.newInLatestPlan, names[first])
	return strategies[first:]
}

// tryLargeDataPlan reports whether a feature, such as NOT IN, should be planned as if the data were large. It returns
// true until such a plan has run, and false afterwards, so that the default plan is tested too.
func (e *StrategyEnumerator) tryLargeDataPlan(feature string) bool {
	if e.hasRunByStrategy[feature] {
		return false
	}
	if e.hasRunByStrategy == nil {
		e.hasRunByStrategy = map[string]bool{}
	}

	// A feature has two entries. The one with the prefix "large" stands for the plan for large data, and the other for
	// the default plan.
	large := "large " + feature
	if e.hasRunByStrategy[large] {
		e.newInLatestPlan = append(e.newInLatestPlan, feature)
		return false
	}
	e.hasRunByStrategy[feature] = false
	e.newInLatestPlan = append(e.newInLatestPlan, large)
	return true
}

// Next records that the latest plan has run. It reports whether planning the query again may use a strategy that has
// not run yet.
func (e *StrategyEnumerator) Next() bool {
	for _, name := range e.newInLatestPlan {
		e.hasRunByStrategy[name] = true
	}
	_, left := e.StrategyCounts()
	return len(e.newInLatestPlan) > 0 && left > 0
}

// StrategyCounts returns how many strategies have run, and how many have not. A strategy can be left over after the
// last plan, but only if it belongs to a merge query that the cheapest strategies never produce.
func (e *StrategyEnumerator) StrategyCounts() (ran, left int) {
	for _, done := range e.hasRunByStrategy {
		if done {
			ran++
		}
	}
	return ran, len(e.hasRunByStrategy) - ran
}
