package describe

import (
	"cmp"
	"encoding/json"
	"fmt"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

const (
	// maxSummarized is the most columns that get a summary. Planning time and memory grow with their number.
	maxSummarized = 500
	// Distinct values are counted exactly up to this size of the input. That takes a hash table for each
	// column, and the job is not split.
	maxExactBytes, maxExactColumns = 4 << 20, 50
)

var (
	numberType = regexp.MustCompile(`^(U?(TINY|SMALL|BIG|HUGE)INT|U?INTEGER|FLOAT|DOUBLE|DECIMAL\(\d+, ?\d+\))$`)
	// unorderedType matches the types whose smallest and largest values tell a reader nothing.
	unorderedType = regexp.MustCompile(`^(STRUCT|MAP|UNION|JSON|VARIANT|GEOMETRY|BLOB)|\]$`)
)

func (in *Input) summarized() []Column { return in.Columns[:min(len(in.Columns), maxSummarized)] }

// Query returns the query whose result AddSummary takes. Unless the input is small, all of its aggregates
// have partial results of a fixed size. So the job is split, and needs no more memory for more records.
//
// The planner's time grows with the size of the query. So the expressions that all columns share are
// written once, with COLUMNS. Column i has its value in vi, that value as a number in ni, and its hash or
// its bit of the sketch in hi. Each field of the result has the same suffix, as in min_i.
func (in *Input) Query() string {
	columns := in.summarized()
	sketch := newSketch(len(columns))
	hash, countHashes := `hash(COLUMNS('^v(\d+)$'))`, "count(DISTINCT %s)"
	if !in.DistinctIsExact {
		hash, countHashes = sketch.bitOf(hash), sketch.countBits()
	}
	var values []string
	fields := []string{"count(*) AS records"}
	for i, c := range columns {
		add := func(field, expression, of string) {
			fields = append(fields, fmt.Sprintf(expression, fmt.Sprint(of, i))+fmt.Sprintf(" AS %s_%d", field, i))
		}
		add("values", "count(%s)", "v")
		add("hashes", countHashes, "h")
		value := "input." + duckdb.QuoteName(c.Name)
		if unorderedType.MatchString(c.Type) {
			value += "::VARCHAR" // DuckDB gives the same hash to many nested values, such as [] and NULL
		} else {
			add("min", "min(%s)::VARCHAR", "v")
			add("max", "max(%s)::VARCHAR", "v")
			add("type", "typeof(min(%s))", "v") // a guessed type becomes wider if a late value doesn't fit
		}
		values = append(values, fmt.Sprintf("%s AS v%d", value, i))
		if numberType.MatchString(c.Type) {
			// DuckDB's stddev fails over NaN, infinity and numbers whose squares overflow.
			values = append(values, fmt.Sprintf("if(abs(%s::DOUBLE) < 1e140, %[1]s::DOUBLE, NULL) AS n%d", value, i))
			add("numbers", "count(%s)", "n")
			add("mean", "avg(%s)", "n")
			add("stddev", "stddev(%s)", "n")
		}
	}
	return fmt.Sprintf(`SELECT %s FROM (SELECT *, %s AS "h\1" FROM (SELECT %s FROM input))`, strings.Join(fields, ", "), hash, strings.Join(values, ", "))
}

// BatchBytes returns the size of a batch for Query, given the number of slots. Each batch starts and
// writes all sketches, so the small batches that a job usually begins with would waste most of their time.
func (in *Input) BatchBytes(slots int) int64 {
	const least, most = 2 * maxExactBytes, 128 << 20
	return min(max(in.Bytes/int64(2*slots)+1, least), most)
}

// AddSummary adds the result of Query, which is one row of JSON.
func (in *Input) AddSummary(result []byte) error {
	var row map[string]json.RawMessage
	err := json.Unmarshal(result, &row)
	read := func(field string, into any) {
		if value, ok := row[field]; ok {
			err = cmp.Or(err, json.Unmarshal(value, into))
		}
	}
	read("records", &in.Records)
	columns := in.summarized()
	for i := range columns {
		c, s := &columns[i], &Summary{}
		var values, numbers int64
		for field, into := range map[string]any{
			"values": &values, "hashes": &s.Distinct, "min": &s.Min, "max": &s.Max, "type": &c.Type,
			"numbers": &numbers, "mean": &s.Mean, "stddev": &s.Stddev,
		} {
			read(fmt.Sprintf("%s_%d", field, i), into)
		}
		if !in.DistinctIsExact {
			s.Distinct = newSketch(len(columns)).estimate(s.Distinct)
		}
		if s.Nulls = in.Records - values; s.Nulls > 0 { // NULL has a hash too
			s.Distinct--
		}
		s.Distinct = min(max(s.Distinct, 1), values)
		if numbers < values {
			s.Mean, s.Stddev = nil, nil
		}
		c.Summary = s
	}
	if err != nil {
		return fmt.Errorf("read the summary: %w", err)
	}
	return nil
}
