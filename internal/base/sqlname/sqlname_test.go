package sqlname

import "testing"

func TestEqual_IgnoresOnlyASCIICase(t *testing.T) {
	for _, c := range []struct {
		a, b  string
		equal bool
	}{
		{"id", "ID", true}, {"GRÖSSE", "grÖsse", true}, {"", "", true},
		{"Ö", "ö", false}, {"k", "\u212a", false}, {"[", "{", false}, {"@", "`", false}, {"a", "ab", false}, {"\xff", "\xfe", false},
	} {
		if Equal(c.a, c.b) != c.equal || (FoldCase(c.a) == FoldCase(c.b)) != c.equal {
			t.Errorf("%q and %q: Equal is %t, and they fold to %q and %q; want equal: %t", c.a, c.b, Equal(c.a, c.b), FoldCase(c.a), FoldCase(c.b), c.equal)
		}
	}
}
