package workv1

import "slices"

// Statistics describe how a column's values in a set of rows compare with the value in a Condition.
type Statistics struct {
	// Least and Most are the results of comparing the minimum and the maximum with the Condition's value: -1, 0 or
	// 1.
	Least, Most int
	// HasNulls is false if no value is NULL. HasValues is false if all values are NULL. Each field is true if the
	// answer is unknown.
	HasNulls, HasValues bool
}

// NoStatistics are the Statistics for unknown values. They rule out no row.
var NoStatistics = Statistics{Least: -1, Most: 1, HasNulls: true, HasValues: true}

// MayPass reports whether any row in a set may pass the condition. The function statisticsFor returns the set's
// statistics for one of the condition's tests.
func (x *Condition) MayPass(statisticsFor func(test *Condition) Statistics) bool {
	mayPass := func(operand *Condition) bool { return operand.MayPass(statisticsFor) }
	switch x.GetOperator() {
	case "AND":
		return !slices.ContainsFunc(x.GetOperands(), func(operand *Condition) bool { return !mayPass(operand) })
	case "OR":
		return slices.ContainsFunc(x.GetOperands(), mayPass)
	}
	switch s := statisticsFor(x); x.GetOperator() {
	case "IS NULL":
		return s.HasNulls
	case "IS NOT NULL":
		return s.HasValues
	case "=":
		return s.HasValues && s.Least <= 0 && s.Most >= 0
	case "<":
		return s.HasValues && s.Least < 0
	case "<=":
		return s.HasValues && s.Least <= 0
	case ">":
		return s.HasValues && s.Most > 0
	case ">=":
		return s.HasValues && s.Most >= 0
	}
	return true
}
