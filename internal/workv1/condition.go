package workv1

import "slices"

// Statistics say how some values of a column relate to the value of a Condition.
type Statistics struct {
	// Least and Most compare the least and the greatest of the values with it: -1, 0 or 1.
	Least, Most int
	// HasNulls and HasValues are false if all of the values are known to be not NULL, or to be NULL.
	HasNulls, HasValues bool
}

// NoStatistics rule out no row.
var NoStatistics = Statistics{Least: -1, Most: 1, HasNulls: true, HasValues: true}

// MayPass reports whether one of some rows may pass the condition, given their statistics for each of its tests.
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
