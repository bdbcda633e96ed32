package main

import (
	"slices"
	"strings"
	"testing"
)

func TestRules(t *testing.T) {
	fits := "\t" + strings.Repeat("x", maxColumns-tabColumns-len("()")) + "()"
	for statement, complaint := range map[string]string{
		"if err := f(); err != nil {}":              "",
		"if n, err = f(); err != nil {}":            "",
		"if a.b = f(); a.b {}":                      headerAssigns,
		"if a[0], err = f(); err != nil {}":         headerAssigns,
		"if x {} else if a.n++; a.n > 1 {}":         headerAssigns,
		"switch *p = 1; {}":                         headerAssigns,
		"switch a.b = 1; x.(type) {}":               headerAssigns,
		"if file.Close(); err != nil {}":            headerCalls,
		"a, b = b, a":                               "",
		"a, b, c := f()":                            "",
		"a, b, c := 1, 2, 3":                        manyValues,
		"for a, b, c := 1, 2, 3; ; {}":              manyValues,
		fits:                                        "",
		fits + "()":                                 longLine,
		fits + "('x')":                              longLine,
		fits + `("x")`:                              "",
		fits + " // a comment":                      "",
		"f(`\n" + strings.Repeat("x", 200) + "\n`)": "",
	} {
		var want []string
		if complaint != "" {
			want = []string{"f.go:3: " + complaint}
		}
		if got := check("f.go", "package p\nfunc _() {\n"+statement+"\n}\n"); !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", statement, got, want)
		}
	}
}
