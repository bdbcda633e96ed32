package main

import (
	"slices"
	"strings"
	"testing"
)

func TestCheckSource_ReportsEachBrokenRule(t *testing.T) {
	fits := "\t" + strings.Repeat("x", maxColumns-tabWidth-len("()")) + "()"
	for statement, complaint := range map[string]string{
		"if err := f(); err != nil {}":              "",
		"if n, err = f(); err != nil {}":            "",
		"if a.b = f(); a.b {}":                      msgAssignmentInHeader,
		"if a[0], err = f(); err != nil {}":         msgAssignmentInHeader,
		"if x {} else if a.n++; a.n > 1 {}":         msgAssignmentInHeader,
		"switch *p = 1; {}":                         msgAssignmentInHeader,
		"switch a.b = 1; x.(type) {}":               msgAssignmentInHeader,
		"if file.Close(); err != nil {}":            msgCallInHeader,
		"a, b = b, a":                               "",
		"a, b, c := f()":                            "",
		"a, b, c := 1, 2, 3":                        msgTooManyAssignedValues,
		"for a, b, c := 1, 2, 3; ; {}":              msgTooManyAssignedValues,
		fits:                                        "",
		fits + "()":                                 msgLineTooLong,
		fits + "('x')":                              msgLineTooLong,
		fits + `("x")`:                              "",
		fits + " // a comment":                      "",
		"f(`\n" + strings.Repeat("x", 200) + "\n`)": "",
	} {
		var want []string
		if complaint != "" {
			want = []string{"f.go:3: " + complaint}
		}
		if got := checkSource("f.go", "package p\nfunc _() {\n"+statement+"\n}\n"); !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", statement, got, want)
		}
	}
}
