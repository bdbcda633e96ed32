//go:build cgo

package sql

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// Each text is parsed to the same value as by DuckDB's read_csv. In the test's patterns, # stands for any digit.
func TestCSV_ParsesValuesLikeDuckDB(t *testing.T) {
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	random, path := rand.New(rand.NewPCG(1, 2)), filepath.Join(t.TempDir(), "x.csv")
	for typ, patterns := range map[string]string{
		"BOOLEAN": "true|F|yes|No|0|1", "SMALLINT": "#|-####|+##", "BIGINT": "###|-##################| ## |#e#", "UBIGINT": "17##################",
		"HUGEINT": "-" + strings.Repeat("#", 38), "FLOAT": "#.########|##e-##", "DECIMAL(9,3)": "###.###|-.#|#.#e2", "DECIMAL(38,10)": "#########################.#####",
		"DOUBLE": "#.##|-########.########|#.####################|#.#e-30#|.#|#.|nan|-inf", "DATE": "1###-01-1#|20##/12/2#|-infinity", "TIME": "1#:3#|0#:0#:5#.#######",
		"TIMESTAMP": "20##-03-1# 1#:2#:3#|19##-11-2#T0#:00:00.########|20##-01-01", "TIMESTAMP_NS": "20##-03-1# 1#:2#:3#.#########",
		"TIMESTAMP WITH TIME ZONE": "20##-03-1# 1#:2#:3#+0#|20##-10-2#T0#:00:00-0#:30|20##-01-01 00:00:00Z|20##-07-01 12:00:00 Europe/Vienna",
	} {
		var text []byte
		for _, c := range []byte(strings.Repeat(strings.ReplaceAll(patterns, "|", "\n")+"\n", 50)) {
			if c == '#' {
				c = '0' + byte(random.IntN(10))
			}
			text = append(text, c)
		}
		if err := os.WriteFile(path, text, 0o600); err != nil {
			t.Fatal(err)
		}
		shown := "CAST(v AS VARCHAR)"
		if strings.HasSuffix(typ, "ZONE") {
			shown = "CAST(epoch_us(v) AS VARCHAR)"
		}
		theirs, err := db.Rows(t.Context(), fmt.Sprintf("SELECT %s FROM read_csv(%s, auto_detect = false, header = false, columns = {v: '%s'})", shown, duckdb.QuoteString(path), typ))
		if err != nil {
			t.Fatal(err)
		}
		ours, err := runQuery(t, newAttempt(t), "SELECT "+shown+" FROM batch", csvInput(columns("v "+typ), textPart("f", 0, string(text))))
		if err != nil || len(ours) != len(theirs) {
			t.Fatalf("%s: %d values, and DuckDB has %d: %v", typ, len(ours), len(theirs), err)
		}
		for i, value := range strings.Split(string(text), "\n")[:len(ours)] {
			if ours[i] != theirs[i][0] {
				t.Errorf("%q as %s is %s, and %s in DuckDB", value, typ, ours[i], theirs[i][0])
			}
		}
	}
}

// A bad record near the end of the input is dead-lettered without running the query again. A second run would select
// different random rows.
func TestBadRecords_LateRecordDoesNotRerunQuery(t *testing.T) {
	var text strings.Builder
	for id := range 30_000 {
		fmt.Fprintf(&text, "%d,2022-01-21 13:47:00+01\n", id)
	}
	a := newAttempt(t)
	a.maxBadRecords = 1
	in := csvInput(columns("id BIGINT", "t TIMESTAMP WITH TIME ZONE"), textPart("f", 0, text.String()+"30000,soon\n"))
	rows, err := runQuery(t, a, "SELECT id FROM batch WHERE random() < 0.5 AND t IS NOT NULL", in)
	if distinct := len(slices.Compact(slices.Sorted(slices.Values(rows)))); err != nil || distinct != len(rows) || distinct == 0 {
		t.Errorf("%d rows, %d distinct: %v", len(rows), distinct, err)
	}
	if len(a.badRecords) != 1 || string(a.badRecords[0].Record) != "30000,soon" {
		t.Errorf("bad records: %v", a.badRecords)
	}
}
