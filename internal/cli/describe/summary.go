package describe

import (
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
func (in *Input) Query() string {
	columns := in.summarized()
	sketch := newSketch(len(columns))
	var inner, summaries []string
	for i, c := range columns {
		value, hash := fmt.Sprintf("v%d", i), fmt.Sprintf("h%d", i)
		column := "input." + duckdb.QuoteName(c.Name)
		inner = append(inner, column+" AS "+value, hashOf(column, c.Type)+" AS "+hash)
		hashes := sketch.bitsOf(hash)
		if in.DistinctIsExact {
			hashes = "count(DISTINCT " + hash + ")"
		}
		summaries = append(summaries, fmt.Sprintf("{values: count(%s), hashes: %s, %s, %s}",
			value, hashes, rangeOf(value, c.Type), momentsOf(value, c.Type)))
	}
	return fmt.Sprintf("SELECT count(*) AS records, [%s] AS columns FROM (SELECT %s FROM input)", strings.Join(summaries, ", "), strings.Join(inner, ", "))
}

// hashOf returns the SQL for the hash of a value. A nested value is hashed as text, because DuckDB gives
// the same hash to many of them, such as [] and NULL.
func hashOf(value, typ string) string {
	if unorderedType.MatchString(typ) {
		value += "::VARCHAR"
	}
	return "hash(" + value + ")"
}

// rangeOf returns the SQL for the fields type, min and max of a summary. The job reports the type,
// because it restarts with a wider one if a late value doesn't fit a guessed type.
func rangeOf(value, typ string) string {
	if unorderedType.MatchString(typ) {
		return "type: NULL, min: NULL, max: NULL"
	}
	return fmt.Sprintf("type: typeof(min(%s)), min: min(%[1]s)::VARCHAR, max: max(%[1]s)::VARCHAR", value)
}

// momentsOf returns the SQL for the fields mean and stddev of a summary. DuckDB's stddev fails over NaN,
// infinity and numbers whose squares overflow, so a column with such a value has neither field.
func momentsOf(value, typ string) string {
	if !numberType.MatchString(typ) {
		return "mean: NULL, stddev: NULL"
	}
	number := value + "::DOUBLE"
	if typ != "FLOAT" && typ != "DOUBLE" {
		return fmt.Sprintf("mean: avg(%s), stddev: stddev(%[1]s)", number)
	}
	tame := fmt.Sprintf("CASE WHEN abs(%s) < 1e140 THEN %[1]s END", number)
	allTame := fmt.Sprintf("count(%s) = count(%s)", tame, value)
	return fmt.Sprintf("mean: CASE WHEN %s THEN avg(%s) END, stddev: CASE WHEN %[1]s THEN stddev(%[2]s) END", allTame, tame)
}

// AddSummary adds the result of Query, which is one row of JSON.
func (in *Input) AddSummary(result []byte) error {
	var row struct {
		Records int64
		Columns []struct {
			Summary
			Type   string
			Values int64
			Hashes int64 // the number of distinct hashes, or of the bits that they set in the sketch
		}
	}
	if err := json.Unmarshal(result, &row); err != nil {
		return fmt.Errorf("read the summary: %w", err)
	}
	columns := in.summarized()
	if len(row.Columns) != len(columns) {
		return fmt.Errorf("the summary has %d columns instead of %d", len(row.Columns), len(columns))
	}
	in.Records = row.Records
	sketch := newSketch(len(columns))
	for i, got := range row.Columns {
		s := got.Summary
		s.Nulls = row.Records - got.Values
		if s.Distinct = got.Hashes; !in.DistinctIsExact {
			s.Distinct = sketch.estimate(got.Hashes)
		}
		if s.Nulls > 0 { // NULL has a hash too
			s.Distinct--
		}
		s.Distinct = min(max(s.Distinct, 1), got.Values)
		columns[i].Summary = &s
		if got.Type != "" {
			columns[i].Type = got.Type
		}
	}
	return nil
}
