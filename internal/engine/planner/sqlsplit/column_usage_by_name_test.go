//go:build cgo

package sqlsplit

import (
	"fmt"
	"testing"
)

func TestInferColumnUsage(t *testing.T) {
	w := openTestDB(t)
	// Each wanted text has the fields ReferencedNames, PassesOtherColumns and ExcludedColumns. It is empty if
	// InferColumnUsage returns nil.
	for query, want := range map[string]string{
		"SELECT count(*) FROM input":                                            "[] false []",
		"SELECT A, b.upper() FROM (FROM input WHERE c) ORDER BY d":              "[a b c d] false []",
		"SELECT * EXCLUDE (A) RENAME (b AS c) FROM input":                       "[b] true [a]",
		"SELECT * EXCLUDE (a), * FROM input":                                    "",
		"SELECT unnest(s), * FROM input":                                        "",
		"SELECT *, unnest(s) FROM input":                                        "[s] true []",
		"SELECT unnest(struct_update(__record, a := b)) FROM input AS __record": "[__record a b] true []",
		"SELECT DISTINCT * FROM input":                                          "",
		"SELECT *, count(*) FROM input GROUP BY ALL":                            "",
		"FROM input ORDER BY 2":                                                 "",
		"FROM input ORDER BY ALL":                                               "",
		"SELECT max(COLUMNS(*)) FROM input":                                     "",
		"SELECT COLUMNS('a.*') FROM input":                                      "",
		"SELECT to_json(i) FROM input i":                                        "",
		"SELECT input.to_json() FROM input":                                     "",
		"SELECT #2 FROM input":                                                  "",
		"SELECT x FROM input t(x)":                                              "",
		"SELECT a FROM input NATURAL JOIN t":                                    "",
		"SELECT count FROM (SUMMARIZE input)":                                   "",
	} {
		got := ""
		if u := InferColumnUsage(t.Context(), w.db, query); u != nil {
			got = fmt.Sprint(u.ReferencedNames, u.PassesOtherColumns, u.ExcludedColumns)
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
}
