//go:build cgo

package derive

import (
	"strings"
	"testing"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// TestWindow says of which time a record is: that of a column of its own, whatever the query
// calls it.
func TestWindow(t *testing.T) {
	w := openWorld(t)
	in := Table{Columns: []*workpb.Column{{Name: "ts", Type: "TIMESTAMP"}, {Name: "key", Type: "VARCHAR"}}, Endless: true}
	const key = "SELECT time_bucket(INTERVAL '1 hour', %s) AS t, count(*) AS n FROM "
	const names = "(SELECT 'a' AS key, TIMESTAMP '2026-01-01' AS since) u"
	for query, of := range map[string]string{
		"input":   "ts",
		"input i": "i.ts",
		"input JOIN " + names + " ON input.key = u.key": "input.ts",
		"input i JOIN " + names + " USING (key)":        "i.ts",
		"(SELECT ts FROM input WHERE key = 'a')":        "ts",
	} {
		query = strings.Replace(key, "%s", of, 1) + query + " GROUP BY ALL"
		d, err := Derive(t.Context(), w.db, query, in)
		if err != nil || d.Groups == nil || d.Groups.Window == nil || strings.Contains(d.Groups.Window.Time, ".ts") {
			t.Errorf("%s: %+v, %v", query, d, err)
		}
	}
	for query, of := range map[string]string{
		"(SELECT ts + INTERVAL '1 hour' AS ts FROM input)": "ts",
		"input AS i(key, ts)":                              "ts",
		"input i JOIN " + names + " USING (key)":           "u.since",
	} {
		query = strings.Replace(key, "%s", of, 1) + query + " GROUP BY ALL"
		if d, err := Derive(t.Context(), w.db, query, in); err == nil && d.Groups != nil && d.Groups.Window != nil {
			t.Errorf("%s has a window of %s", query, d.Groups.Window.Time)
		}
	}
}
