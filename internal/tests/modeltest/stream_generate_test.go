//go:build linux && cgo

package modeltest

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"pgregory.net/rapid"

	"github.com/millrace/millrace/internal/tests/must"
)

// streamRecord is one input record. Its ID is unique, and identifies it in rows and in dead letters.
type streamRecord struct {
	id     string
	fields map[string]any
}

// changingField is a field whose values have one form up to a random record, and either form from there on. A nil form
// omits the field.
type changingField struct {
	name         string
	early, later any
	isFlat       bool // CSV can hold both forms
	conflicts    bool // no column can hold both forms without changing one of them
}

var jsonNull = json.RawMessage("null")

var changingFields = []changingField{
	{name: "coupon", later: "X", isFlat: true},
	{name: "count", early: jsonNull, later: 5, isFlat: true},
	{name: "weight", early: 2, later: 1.25, isFlat: true},
	{name: "before", early: jsonNull, later: map[string]any{"qty": 7}},
	{name: "nested", early: map[string]any{"p": 1}, later: map[string]any{"p": 2.5, "q": true}},
	{name: "parts", early: []any{}, later: []any{map[string]any{"size": 1}, map[string]any{"size": 0.5, "unit": "m"}}},
	{name: "serial", early: int64(1<<53 + 1), later: 0.5, isFlat: true, conflicts: true},
	{name: "code", early: 7, later: "n/a", isFlat: true, conflicts: true},
}

// generateStreamRecords returns records whose fields and types change. Every record has the fields id, shop, price and
// ts. The first price is a whole number, and some times go back far enough to be late.
func generateStreamRecords(t *rapid.T, isFlat bool) (records []streamRecord, hasConflict bool) {
	start := time.Date(2026, 3, 1, 8, 0, 0, 0, time.UTC)
	for i := range rapid.IntRange(4, 30).Draw(t, "records") {
		id := fmt.Sprintf("r%03d", i)
		age := rapid.SampledFrom([]time.Duration{0, 0, 0, 0, 0, 3 * time.Minute}).Draw(t, "age")
		price := float64(rapid.IntRange(1, 40).Draw(t, "price"))
		if i > 0 {
			price /= 4 // sums of quarters don't depend on their order
		}
		records = append(records, streamRecord{id, map[string]any{
			"id": id, "shop": rapid.SampledFrom([]string{"north", "south"}).Draw(t, "shop"), "price": price,
			"ts": start.Add(time.Duration(i)*25*time.Second - age).Format(time.DateTime),
		}})
	}

	for _, field := range changingFields {
		odds := 1
		if field.conflicts {
			odds = 7
		}
		if (isFlat && !field.isFlat) || rapid.IntRange(0, odds).Draw(t, field.name) != odds {
			continue
		}
		hasConflict = hasConflict || field.conflicts
		changesAt := rapid.IntRange(1, len(records)-1).Draw(t, "changes at")
		for i, record := range records {
			value := field.early
			if i == changesAt || (i > changesAt && rapid.Bool().Draw(t, "later form")) {
				value = field.later
			}
			if value != nil {
				record.fields[field.name] = value
			}
		}
	}
	return records, hasConflict
}

// recordEncoding is how a producer or a file spells its records.
type recordEncoding struct {
	prefix  string   // what precedes the first record, such as a byte order mark
	columns []string // the order of a CSV file's columns, or nil for JSON
}

// begin returns the text with which a file or a producer's input begins.
func (e recordEncoding) begin() string {
	if e.columns == nil {
		return e.prefix
	}
	return e.prefix + strings.Join(e.columns, ",") + "\n"
}

func (e recordEncoding) encode(records []streamRecord) string {
	var text strings.Builder
	for _, record := range records {
		if e.columns == nil {
			text.Write(must.Get(json.Marshal(record.fields)))
		}
		for i, column := range e.columns {
			if i > 0 {
				text.WriteByte(',')
			}
			if value := string(must.Get(json.Marshal(record.fields[column]))); value != "null" {
				text.WriteString(strings.Trim(value, `"`))
			}
		}
		text.WriteByte('\n')
	}
	return text.String()
}
