//go:build cgo

package sqlsplit

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
)

// floatTolerance is the relative difference allowed between sums of floats, which depend on the order of the additions.
const floatTolerance = 1e-9

// diffResults describes how two results differ, or returns "" if they don't. If ordered is set, rows are compared in
// order. Otherwise they are compared as a multiset.
func diffResults(want, got *queryResult, ordered bool) string {
	if fmt.Sprint(want.columns) != fmt.Sprint(got.columns) {
		return fmt.Sprintf("columns: want %v, got %v", want.columns, got.columns)
	}
	if len(want.rows) != len(got.rows) {
		return fmt.Sprintf("rows: want %d, got %d\n%v\n%v", len(want.rows), len(got.rows), firstTenRows(want.rows), firstTenRows(got.rows))
	}
	a, b := want.rows, got.rows
	if !ordered {
		a, b = sortedRows(want), sortedRows(got)
	}
	for i := range a {
		for j := range a[i] {
			if !valuesMatch(want.columns[j][1], a[i][j], b[i][j]) {
				return fmt.Sprintf("row %d, column %d: want %q, got %q", i, j, a[i], b[i])
			}
		}
	}
	return ""
}

func firstTenRows(rows [][]string) [][]string { return rows[:min(len(rows), 10)] }

func isFloat(kind string) bool { return kind == "DOUBLE" || kind == "FLOAT" }

// sortedRows returns the rows of a result in sorted order. It compares the float columns last, because their values
// may differ slightly.
func sortedRows(a *queryResult) [][]string {
	key := func(row []string) string {
		var exact, floats []string
		for i, v := range row {
			if f, err := strconv.ParseFloat(v, 64); err == nil && isFloat(a.columns[i][1]) {
				floats = append(floats, fmt.Sprintf("%.6g", f+0))
			} else {
				exact = append(exact, v)
			}
		}
		return strings.Join(exact, "\x00") + "\x01" + strings.Join(floats, "\x00")
	}
	rows := slices.Clone(a.rows)
	slices.SortFunc(rows, func(x, y []string) int { return strings.Compare(key(x), key(y)) })
	return rows
}

func valuesMatch(kind, a, b string) bool {
	if a == b {
		return true
	}
	return isFloat(kind) && withinRelativeError(floatTolerance, a, b)
}

// withinRelativeError reports whether two floats differ by at most the given fraction of the larger one. A magnitude
// below 1e-6 counts as 1e-6, because a variance of equal values may come out as 1e-17 instead of 0.
func withinRelativeError(part float64, a, b string) bool {
	x, errX := strconv.ParseFloat(a, 64)
	y, errY := strconv.ParseFloat(b, 64)
	if errX != nil || errY != nil {
		return false
	}
	if math.IsNaN(x) && math.IsNaN(y) {
		return true
	}
	return math.Abs(x-y) <= part*max(math.Abs(x), math.Abs(y), 1e-6)
}
