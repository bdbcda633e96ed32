package lake

import (
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file compares and merges lists of columns. Both table formats use it to decide whether files that were written
// for one schema can be committed to a table whose schema may have changed since. The only compatible change is adding
// optional fields. For example, (a, b) and (a, c) unify to (a, b, c) if b and c are optional.

// FieldIndex returns the index of the field with the given name, ignoring case, or -1.
func FieldIndex(fields []Field, name string) int {
	return slices.IndexFunc(fields, func(f Field) bool { return sqlname.Equal(f.Name, name) })
}

// SameFields reports whether two lists have the same fields in the same order, at every depth.
func SameFields(a, b []Field) bool {
	return slices.EqualFunc(a, b, func(a, b Field) bool { return equalIgnoringChildren(a, b) && SameFields(a.Children, b.Children) })
}

// equalIgnoringChildren compares two fields without their children.
func equalIgnoringChildren(a, b Field) bool {
	isSameField := a.Name == b.Name && a.ID == b.ID
	return isSameField && a.Type == b.Type && a.IsRequired == b.IsRequired
}

// UnifyFields returns columns that can read the files of both lists: the fields of a, and after them, at every depth,
// the fields that only b has. It returns false if there are no such columns: a name has two types or IDs, an ID has two
// names, or only one list has a required field.
func UnifyFields(a, b []Field) ([]Field, bool) {
	all, ok := unifyFieldsByName(a, b)
	ids := slices.Sorted(slices.Values(fieldIDs(all)))
	hasDistinctIDs := len(slices.Compact(ids)) == len(ids)
	return all, ok && hasDistinctIDs
}

func unifyFieldsByName(a, b []Field) (all []Field, ok bool) {
	all = slices.Clone(a)
	for i, f := range a {
		at := FieldIndex(b, f.Name)
		if at < 0 && !f.IsRequired {
			continue
		} else if at < 0 || !equalIgnoringChildren(f, b[at]) {
			return nil, false
		}
		all[i].Children, ok = unifyFieldsByName(f.Children, b[at].Children)
		if !ok {
			return nil, false
		}
	}

	// Append the fields that only b has.
	for _, f := range b {
		if FieldIndex(a, f.Name) >= 0 {
			continue
		} else if f.IsRequired {
			return nil, false
		}
		all = append(all, f)
	}
	return all, true
}

// CanReadFields reports whether a table with the given columns can read files that were written for the other ones.
func CanReadFields(table, written []Field) bool {
	all, ok := UnifyFields(table, written)
	return ok && SameFields(all, table)
}

// fieldIDs returns the IDs of the fields that have one, at every depth.
func fieldIDs(fields []Field) (ids []int32) {
	for _, f := range fields {
		if f.ID != 0 {
			ids = append(ids, f.ID)
		}
		ids = append(ids, fieldIDs(f.Children)...)
	}
	return ids
}

// MaxFieldID returns the highest ID of the fields at any depth, or 0.
func MaxFieldID(fields []Field) int32 { return slices.Max(append(fieldIDs(fields), 0)) }

// ColumnsAfterCommit returns the columns that a table gets if the change is committed on top of the snapshot current. A
// change that replaces all rows also replaces the columns. Any other change adds the fields that the table lacks.
//
// It returns false if another writer has changed the columns since BaseSnapshot, and not just by adding optional fields
// that agree with the change's own.
func (c *Change) ColumnsAfterCommit(current *Snapshot) ([]Field, bool) {
	before := c.Columns
	if c.BaseSnapshot != nil {
		before = c.BaseSnapshot.Columns
	}

	switch {
	case !CanReadFields(current.Columns, before):
		return nil, false
	case c.Columns == nil:
		return current.Columns, true
	case c.ReplaceScope == ReplacesAll:
		return c.Columns, SameFields(current.Columns, before)
	}

	// A new field must not reuse the ID of a dropped one, or it would show that field's values in old files.
	all, ok := UnifyFields(current.Columns, c.Columns)
	live := fieldIDs(current.Columns)
	wasDropped := func(id int32) bool { return id <= current.LastFieldID && !slices.Contains(live, id) }
	return all, ok && !slices.ContainsFunc(fieldIDs(all), wasDropped)
}
