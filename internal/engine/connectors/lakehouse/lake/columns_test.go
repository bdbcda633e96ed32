package lake

import (
	"strconv"
	"strings"
	"testing"
)

// parseColumns parses a list such as "a=1 s=2 s.x=3:DOUBLE r=4!". A field has an ID after =, a type other than BIGINT
// after :, and ! if it is required. A name with a dot is a member of the column before it.
func parseColumns(text string) (all []Field) {
	for word := range strings.FieldsSeq(text) {
		word, required := strings.CutSuffix(word, "!")
		word, typ, hasType := strings.Cut(word, ":")
		name, number, _ := strings.Cut(word, "=")
		id, _ := strconv.Atoi(number)
		if !hasType {
			typ = "BIGINT"
		}
		f := Field{Name: name, Type: typ, ID: int32(id), IsRequired: required}
		if _, member, isMember := strings.Cut(name, "."); isMember {
			f.Name = member
			parent := &all[len(all)-1]
			parent.Type = "STRUCT"
			parent.Children = append(parent.Children, f)
		} else {
			all = append(all, f)
		}
	}
	return all
}

func TestColumnsAfterCommit(t *testing.T) {
	const refused = ""
	for name, c := range map[string]struct {
		base, written, now string
		lastID             int32
		replaces           ReplaceScope
		want               string
	}{
		"unchanged":                   {base: "a", written: "a", now: "a", want: "a"},
		"a column and a member":       {base: "s s.x", written: "s s.x s.y b", now: "s s.x", want: "s s.x s.y b"},
		"beside another's column":     {base: "a", written: "a b", now: "a c", want: "a c b"},
		"the same new column":         {base: "a=1", written: "a=1 b=2", now: "a=1 b=2", lastID: 2, want: "a=1 b=2"},
		"no files":                    {base: "a!", now: "a! b", want: "a! b"},
		"a name with two types":       {base: "a", written: "a b", now: "a b:DOUBLE", want: refused},
		"a member with two types":     {base: "s s.x", written: "s s.x s.y", now: "s s.x s.y:DOUBLE", want: refused},
		"a name with two spellings":   {base: "a", written: "a b", now: "a B", want: refused},
		"a name with two IDs":         {base: "a=1", written: "a=1 b=2", now: "a=1 b=3", lastID: 3, want: refused},
		"an ID with two names":        {base: "a=1", written: "a=1 b=2", now: "a=1 c=2", lastID: 2, want: refused},
		"an ID at two depths":         {base: "s=1 s.x=2", written: "s=1 s.x=2 b=3", now: "s=1 s.x=2 s.y=3", lastID: 3, want: refused},
		"the ID of a dropped field":   {base: "a=1", written: "a=1 b=2", now: "a=1", lastID: 2, want: refused},
		"a dropped column":            {base: "a b", written: "a b", now: "a", want: refused},
		"another's required column":   {base: "a", written: "a", now: "a c!", want: refused},
		"an overwrite":                {base: "a b", written: "a:DOUBLE", now: "a b", replaces: ReplacesAll, want: "a:DOUBLE"},
		"an overwrite after a change": {base: "a", written: "a", now: "a c", replaces: ReplacesAll, want: refused},
	} {
		change := &Change{BaseSnapshot: &Snapshot{Columns: parseColumns(c.base)}, Columns: parseColumns(c.written), ReplaceScope: c.replaces}
		got, ok := change.ColumnsAfterCommit(&Snapshot{Columns: parseColumns(c.now), LastFieldID: c.lastID})
		if ok != (c.want != refused) || ok && !SameFields(got, parseColumns(c.want)) {
			t.Errorf("%s: got %v and %v, want %q", name, got, ok, c.want)
		}
	}
}
