package note

import (
	"maps"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// If a function doesn't declare its result columns, a query over its results sees one record batch at a time. No single
// attempt can then tell that the query misspells a column, or that a column has several types. So each attempt reports
// the columns and types that it saw, in an internal note called a column report. MergeAttemptNotes merges the reports
// of each query. Clients never see them.
//
// A report stores everything in the note's Values. For example, this query has read "price" with two types, and written
// "total" with one:
//
//	{"query": "SELECT …", "has": "id, price", "<price": "BIGINT\nVARCHAR", ">total": "DOUBLE"}

var columnReportKind = &Kind{Name: "sighting", Severity: Remark}

// These values take the place of a column's type when an attempt couldn't determine it. They sort before all type
// names, so a real type wins when reports are merged.
const (
	TypeAbsent    = "0"
	TypeOnlyNulls = "1"
)

const (
	// A column report stores each column under its name with one of these prefixes. The prefix says
	// whether the column was read, written or hidden.
	readColumnPrefix, writtenColumnPrefix, hiddenColumnPrefix = "<", ">", "-"
	// typeSeparator separates the type names of a column that was seen with two different types.
	typeSeparator = "\n"
	// maxColumnReportValues limits how many values a column report may have after merging.
	maxColumnReportValues = 1000
)

// ObservedColumnTypes maps columns to the types with which they were seen. It keeps up to two types for each column.
type ObservedColumnTypes map[string]string

// Add records a type of a column. TypeAbsent and TypeOnlyNulls never count as a second type.
func (t ObservedColumnTypes) Add(column, typ string) {
	old := t[column]
	switch low, high := min(old, typ), max(old, typ); {
	case strings.Contains(old, typeSeparator): // two types are already known
	case strings.Contains(typ, typeSeparator):
		t[column] = typ
	case low <= TypeOnlyNulls, low == high: // there is at most one real type, which sorts last
		t[column] = high
	default:
		t[column] = low + typeSeparator + high
	}
}

// MixedTypesError returns an error note if a column has two types. Otherwise it returns nil.
func (t ObservedColumnTypes) MixedTypesError() *pb.Note {
	return FindMixedTypesError([]*pb.Note{NewColumnReport("", "", t, nil)})
}

// IsColumnReport reports whether a note was made by NewColumnReport.
func IsColumnReport(n *pb.Note) bool { return columnReportKind.Is(n) }

// NewColumnReport returns an internal note that reports the types of the columns that a query has read and written in
// one attempt. inputColumns lists the input's column names, for error messages. The hidden columns are input columns
// that later queries may never see, because this query dropped all rows that had them.
func NewColumnReport(query, inputColumns string, read, written ObservedColumnTypes, hidden ...string) *pb.Note {
	pairs := []string{"query", query, "has", inputColumns}
	for column, typ := range read {
		pairs = append(pairs, readColumnPrefix+column, typ)
	}
	for column, typ := range written {
		pairs = append(pairs, writtenColumnPrefix+column, typ)
	}
	for _, column := range hidden {
		pairs = append(pairs, hiddenColumnPrefix+column, TypeOnlyNulls)
	}
	return columnReportKind.New(pairs...)
}

// appendOrMergeColumnReport is like AppendUnique, but merges column reports that are about the same query. It doesn't
// modify its arguments.
func appendOrMergeColumnReport(notes []*pb.Note, n *pb.Note) []*pb.Note {
	at := slices.IndexFunc(notes, func(old *pb.Note) bool {
		return columnReportKind.Is(n) && columnReportKind.Is(old) && old.Values["query"] == n.Values["query"]
	})
	switch {
	// Put column reports first, so that MaxAttemptNotes drops other notes.
	case at < 0 && columnReportKind.Is(n):
		return append([]*pb.Note{n}, notes...)
	case at < 0:
		return AppendUnique(slices.Clip(notes), n)
	}

	merged := columnReportKind.render(notes[at].Values, nil)
	for _, key := range slices.Sorted(maps.Keys(n.Values)) {
		old, known := merged.Values[key]
		if key == "has" {
			merged.Values[key] = max(old, n.Values[key]) // either list will do, but the order of merging must not matter
		} else if known || len(merged.Values) < maxColumnReportValues {
			ObservedColumnTypes(merged.Values).Add(key, n.Values[key])
		}
	}
	return slices.Replace(slices.Clone(notes), at, at+1, merged)
}

// FindUnknownColumnError returns an error note if the column reports show that a query names a column that no attempt
// has seen. Otherwise it returns nil.
func FindUnknownColumnError(notes []*pb.Note) *pb.Note {
	// If reports were dropped or truncated, the column may have been in the missing part.
	isTruncated := func(n *pb.Note) bool { return MoreColumns.Is(n) || columnReportKind.Is(n) && len(n.Values) == 0 }
	if slices.ContainsFunc(notes, isTruncated) {
		return nil
	}

	isUnknown := func(column, typ string) bool {
		return typ == TypeAbsent && !slices.ContainsFunc(notes, func(n *pb.Note) bool { return n.Values[hiddenColumnPrefix+column] != "" })
	}
	for _, n := range notes {
		if column, _ := findReportedColumn(n, readColumnPrefix, isUnknown); column != "" {
			return UnknownForQuery.New("column", column, "columns", n.Values["has"])
		}
	}
	return nil
}

// FindMixedTypesError returns an error note if the column reports show that a query has read a column with two types.
// Otherwise it returns nil.
func FindMixedTypesError(notes []*pb.Note) *pb.Note {
	for _, n := range notes {
		if mixed := mixedTypesNote(TypesForQuery, n, readColumnPrefix); mixed != nil {
			return mixed
		}
	}
	return nil
}

// ForClients removes the column reports from a list. In their place, it adds a note for each
// query that has written a column with two types. That can happen although each input column has one type, because
// a column of NULLs has none. It likewise replaces the notes made by NewPythonVersionReport.
func ForClients(notes []*pb.Note) []*pb.Note {
	shown := slices.DeleteFunc(slices.Clone(notes), columnReportKind.Is)
	shown = AppendUnique(slices.DeleteFunc(shown, pythonVersion.Is), mixedPythonVersionsWarning(notes))
	for _, n := range notes {
		if FindMixedTypesError([]*pb.Note{n}) == nil {
			shown = AppendUnique(shown, mixedTypesNote(ComputedTypes, n, writtenColumnPrefix))
		}
	}
	return shown
}

// mixedTypesNote returns a note of the given kind about the first column of a report that has the prefix and two
// types. It returns nil if there is none.
func mixedTypesNote(kind *Kind, n *pb.Note, prefix string) *pb.Note {
	column, types := findReportedColumn(n, prefix, func(_, typ string) bool { return strings.Contains(typ, typeSeparator) })
	if column == "" {
		return nil
	}
	return kind.New("column", column, "types", strings.ReplaceAll(types, typeSeparator, " and "))
}

// findReportedColumn returns the first matching column with the given prefix, and its type, in a column report.
// It returns "" if there is none.
func findReportedColumn(n *pb.Note, prefix string, matches func(column, typ string) bool) (column, typ string) {
	if !columnReportKind.Is(n) {
		return "", ""
	}
	for _, key := range slices.Sorted(maps.Keys(n.Values)) {
		if name, hasPrefix := strings.CutPrefix(key, prefix); hasPrefix && matches(name, n.Values[key]) {
			return name, n.Values[key]
		}
	}
	return "", ""
}
