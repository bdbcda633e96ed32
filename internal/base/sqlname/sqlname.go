// Package sqlname decides whether two names of columns, fields or tables are equal. Like DuckDB, it
// ignores the case of ASCII letters only: id and ID are one name, and ö and Ö are two.
package sqlname

// Equal reports whether two names are the same name.
func Equal(a, b string) bool {
	if len(a) != len(b) {
		return false
	}
	for i := range len(a) {
		if toLowerASCII(a[i]) != toLowerASCII(b[i]) {
			return false
		}
	}
	return true
}

// FoldCase returns a canonical spelling that is the same for all equal names, for use as a map key.
func FoldCase(name string) string {
	folded := []byte(name)
	for i, c := range folded {
		folded[i] = toLowerASCII(c)
	}
	return string(folded)
}

func toLowerASCII(c byte) byte {
	if 'A' <= c && c <= 'Z' {
		return c + 'a' - 'A'
	}
	return c
}
