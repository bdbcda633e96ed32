package note

import (
	"maps"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// If a function doesn't declare its result columns, a query over its results sees one record batch at a time. No
// single attempt can then tell that the query misspells a column, or that a column has several types. So each
// attempt reports the columns and types that it saw, in an internal note called a sighting. Gather merges the
// sightings of each query. Clients never see them.

var sighting = &Kind{Name: "sighting", Severity: Remark}

// These values take the place of a column's type when an attempt couldn't determine it. They sort before all type
// names, so a real type wins when reports are merged.
const (
	Absent    = "0"
	OnlyNulls = "1"
)

const (
	// A note made by Sighting stores each column under its name with one of these prefixes. The prefix says
	// whether the column was read, written or hidden.
	readKey, writtenKey, hiddenKey = "<", ">", "-"
	// twoTypes separates the type names of a column that was seen with two different types.
	twoTypes = "\n"
	// maxSighted limits how many values a note made by Sighting may have after merging.
	maxSighted = 1000
)

// Sighting returns an internal note that reports the types of the columns that a query has read and written in one
// attempt. The argument `has` lists the input's column names, for error messages. The hidden columns are input
// columns that later queries may never see, because this query dropped all rows that had them.
func Sighting(query, has string, read, written map[string]string, hidden ...string) *pb.Note {
	pairs := []string{"query", query, "has", has}
	for column, typ := range read {
		pairs = append(pairs, readKey+column, typ)
	}
	for column, typ := range written {
		pairs = append(pairs, writtenKey+column, typ)
	}
	for _, column := range hidden {
		pairs = append(pairs, hiddenKey+column, OnlyNulls)
	}
	return sighting.New(pairs...)
}

// addMerged is like Add, but merges notes made by Sighting if they are about the same query. It doesn't modify its
// arguments.
func addMerged(notes []*pb.Note, n *pb.Note) []*pb.Note {
	at := slices.IndexFunc(notes, func(old *pb.Note) bool {
		return sighting.Is(n) && sighting.Is(old) && old.Values["query"] == n.Values["query"]
	})
	if at < 0 {
		return Add(slices.Clip(notes), n)
	}
	merged := sighting.render(notes[at].Values, nil)
	for _, key := range slices.Sorted(maps.Keys(n.Values)) {
		old, known := merged.Values[key]
		switch low, high := min(old, n.Values[key]), max(old, n.Values[key]); {
		case strings.Contains(old, twoTypes), !known && len(merged.Values) >= maxSighted:
		case strings.Contains(n.Values[key], twoTypes):
			merged.Values[key] = n.Values[key]
		case low <= OnlyNulls, low == high, key == "has":
			merged.Values[key] = high
		default:
			merged.Values[key] = low + twoTypes + high
		}
	}
	return slices.Replace(slices.Clone(notes), at, at+1, merged)
}

// Misspelled returns an error note if a query names a column that no attempt has seen, according to the notes made
// by Sighting. Otherwise it returns nil.
func Misspelled(notes []*pb.Note) *pb.Note {
	isClipped := func(n *pb.Note) bool { return MoreColumns.Is(n) || sighting.Is(n) && len(n.Values) == 0 }
	if slices.ContainsFunc(notes, isClipped) {
		return nil
	}
	isUnknown := func(column, typ string) bool {
		return typ == Absent && !slices.ContainsFunc(notes, func(n *pb.Note) bool { return n.Values[hiddenKey+column] != "" })
	}
	for _, n := range notes {
		if column, _ := findSighted(n, isUnknown); column != "" {
			return UnknownForQuery.New("column", column, "columns", n.Values["has"])
		}
	}
	return nil
}

// ForClients removes the internal notes made by Sighting from a list. In their place, it adds a note for each
// query that saw a column with several types.
func ForClients(notes []*pb.Note) []*pb.Note {
	shown := slices.DeleteFunc(slices.Clone(notes), sighting.Is)
	for _, n := range notes {
		if column, types := findSighted(n, func(_, typ string) bool { return strings.Contains(typ, twoTypes) }); column != "" {
			shown = Add(shown, TypesForQuery.New("column", column, "types", strings.ReplaceAll(types, twoTypes, " and ")))
		}
	}
	return shown
}

// findSighted returns the first matching column, and its type, in a note made by Sighting. It returns "" if there
// is none.
func findSighted(n *pb.Note, matches func(column, typ string) bool) (column, typ string) {
	for _, key := range slices.Sorted(maps.Keys(n.Values)) {
		isColumn := strings.HasPrefix(key, readKey) || strings.HasPrefix(key, writtenKey)
		if isColumn && sighting.Is(n) && matches(key[1:], n.Values[key]) {
			return key[1:], n.Values[key]
		}
	}
	return "", ""
}
