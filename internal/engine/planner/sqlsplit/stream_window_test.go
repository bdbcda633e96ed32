//go:build cgo

package sqlsplit

import (
	"strings"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// A time window must be recognized from any expression that identifies it, wherever the query computes that
// expression. The window's time is then expressed in terms of the input's own columns.
func TestTimeWindow_IsRecognizedFromDerivedKeys(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	in := Input{IsStream: true, Columns: []*workpb.Column{
		{Name: "ts", Type: "TIMESTAMP"}, {Name: "key", Type: "VARCHAR"}, {Name: "zoned", Type: "TIMESTAMP WITH TIME ZONE"}, {Name: "s", Type: "STRUCT(t TIMESTAMP)"},
	}}
	write := strings.NewReplacer("HOUR", "time_bucket(INTERVAL '1 hour', ts)", "NAMES", "(SELECT 'a' AS key, TIMESTAMP '2026-01-01' AS since) u").Replace
	// An empty time means that the key is not a window, so the query computes running totals.
	for _, c := range []struct{ key, from, time string }{
		{"HOUR", "input", "ts"},
		{"date_trunc('hour', i.ts)", "input i JOIN NAMES USING (key)", "ts"},
		{"date_trunc('hour', input.ts)", "input JOIN NAMES ON input.key = u.key", "ts"},
		{"date_trunc('hour', u.since)", "input i JOIN NAMES USING (key)", ""},
		{"HOUR", "(SELECT ts FROM input WHERE key = 'a')", "ts"},
		{"HOUR", "(SELECT * REPLACE (key::TIMESTAMP AS ts) FROM input)", `CAST("key" AS TIMESTAMP)`},
		{"HOUR", "(SELECT * EXCLUDE (ts) RENAME (zoned AS ts) FROM input)", "zoned"},
		{"HOUR", "input AS i(a, b, ts)", "zoned"},
		{"date_trunc('hour', x.t)", "(SELECT coalesce(s, s) AS x FROM input)", "(COALESCE(s, s)).t"},
		{"HOUR", "(SELECT ts + to_seconds(random()) AS ts FROM input)", ""},
		{"w", "(SELECT HOUR AS start, start + INTERVAL 1 hour AS w FROM input)", "ts"},
		{"epoch(w)", "(SELECT HOUR AS w FROM input)", "ts"},

		{"INTERVAL '1 hour' + HOUR", "input", "ts"},
		{"HOUR + INTERVAL '1 hour' - INTERVAL '1 ms'", "input", "ts"},
		{"HOUR + INTERVAL '1 hour', HOUR", "input", "ts"},
		{"date_trunc('month', ts) + INTERVAL '1 month'", "input", "ts"},
		{"date_trunc('day', zoned) + INTERVAL '1 day'", "input", "zoned"},
		{"epoch_ms(date_trunc('minute', zoned)) // 1000", "input", "zoned"},
		{"extract(epoch FROM HOUR)::INTEGER * 1000::BIGINT", "input", "ts"},
		{"epoch_ns(HOUR)", "input", "ts"},
		{"HOUR::VARCHAR", "input", "ts"},
		{"strftime(date_trunc('minute', zoned), '%Y-%m-%d %H:%M%z')", "input", "zoned"},
		{"date_trunc('day', ts)::DATE", "input", "ts"},

		{"HOUR::DATE", "input", ""},
		{"HOUR::TIME", "input", ""},
		{"date_trunc('day', ts) + INTERVAL '1 month'", "input", ""},
		{"date_trunc('week', ts) + INTERVAL '1 month'", "input", ""},
		{"epoch(time_bucket(INTERVAL '100 ms', ts))::BIGINT", "input", ""},
		{"strftime(HOUR, '%m-%d %H')", "input", ""},
		{"extract(hour FROM HOUR)", "input", ""},
		{"HOUR + to_hours(length(key))", "input", ""},
		{"-1 * epoch(HOUR) * 0", "input", ""},
	} {
		query := write("SELECT " + c.key + ", count(*) AS n FROM " + c.from + " GROUP BY ALL")
		d, err := Split(t.Context(), w.db, query, in)
		if err != nil || d.StreamGrouping == nil {
			t.Errorf("%s: %+v, %v", query, d, err)
		} else if got := d.StreamGrouping.Window; (got == nil) != (c.time == "") || got != nil && (got.PartialWindowStartExpr == "" || !strings.Contains(got.EventTimeExpr, "isfinite("+c.time+")")) {
			t.Errorf("%s has the window %+v, want one of %q", query, got, c.time)
		}
	}
}
