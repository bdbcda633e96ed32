//go:build cgo

package sqlsplit

import (
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// TestFileCondition_UsesOnlyPerFileColumns checks the condition on files that is derived from each query.
func TestFileCondition_UsesOnlyPerFileColumns(t *testing.T) {
	w := openTestDB(t)
	in := Input{
		Columns:        []*workpb.Column{{Name: "n", Type: "BIGINT"}, {Name: "country", Type: "VARCHAR"}, {Name: "year", Type: "BIGINT"}},
		VirtualColumns: []*workpb.Column{{Name: "filename", Type: "VARCHAR"}},
		PerFileColumns: []string{"filename", "country", "year"},
	}
	const z = "(SELECT 'AT' AS c, 1 AS n) z"
	for query, want := range map[string]string{
		"SELECT n FROM input WHERE country = 'AT' AND n > 1 AND (year > 2024 AND i.year < 2030)":   ``,
		"SELECT n FROM input i WHERE Country = 'AT' AND n > 1 AND (year > 2024 AND i.year < 2030)": `(Country = 'AT') AND ("year" > 2024) AND ("year" < 2030)`,
		"SELECT sum(n) FROM input WHERE filename LIKE '%.csv' GROUP BY year":                       `(filename ~~ '%.csv')`,
		"SELECT n FROM input WHERE country = 'AT' OR year = 2026":                                  `((country = 'AT') OR ("year" = 2026))`,
		"SELECT n FROM input WHERE country = 'AT' OR n = 1":                                        ``,
		"SELECT n FROM input WHERE country = 'AT' LIMIT 3":                                         `(country = 'AT')`,
		"SELECT n FROM input":                                                                ``,
		"SELECT n FROM input WHERE false":                                                    ``,
		"SELECT n FROM input WHERE country > random()::VARCHAR":                              ``,
		"SELECT n FROM input WHERE country = (SELECT 'AT')":                                  ``,
		"SELECT n AS x FROM input TABLESAMPLE 10% WHERE country = 'AT'":                      ``,
		"SELECT n FROM input HAVING country = 'AT'":                                          ``,
		"SELECT a.n FROM input a, input b WHERE a.country = 'AT'":                            ``,
		"SELECT i.n FROM input i JOIN " + z + " USING (n) WHERE country = 'AT' AND c = 'AT'": `(country = 'AT')`,
		"SELECT i.n FROM input i LEFT JOIN " + z + " USING (n) WHERE country = 'AT'":         `(country = 'AT')`,
		"SELECT i.n FROM " + z + " LEFT JOIN input i USING (n) WHERE country IS NULL":        ``,
		"SELECT i.n FROM " + z + " FULL JOIN input i USING (n) WHERE country IS NULL":        ``,
		"SELECT c, (SELECT sum(n) FROM input WHERE country = c AND year = 2026) FROM " + z:   `("year" = 2026)`,
		"SELECT country FROM input AS i(country, k) WHERE country = 1":                       ``,
		"WITH q AS (SELECT * FROM input WHERE year = 2026) SELECT count(*) FROM q":           `("year" = 2026)`,
		"SELECT lower(country) AS country FROM input WHERE country = 'AT'":                   `(country = 'AT')`,
		"PIVOT (FROM input WHERE year = 2026) ON country":                                    ``,
	} {
		d, err := Split(t.Context(), w.db, w.withPivotValues(query), in)
		if err != nil {
			if want != "" {
				t.Errorf("%s: %v", query, err)
			}
			continue
		}
		if d.FileCondition != want {
			t.Errorf("%s:\n got %s\nwant %s", query, d.FileCondition, want)
		}
	}
}
