package describe

import (
	"bytes"
	"encoding/json"
	"fmt"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// This file writes the query that summarizes an input's columns, and parses its result.
//
// DuckDB is slow to plan thousands of aggregates, so the columns of a wide input are grouped by type, and each group
// shares one set of aggregates. The query unnests each record into one row for each position in a group, which the SQL
// calls a level, and groups by that position. For example, with the groups (a, b) and (s, t), the first result row
// summarizes a and s, and the second b and t. In a narrow input, each column is its own group, and there is one row.

const (
	// maxSummarizedColumns is the maximum number of columns that get a summary. The limit exists because every batch
	// keeps a sketch of the distinct values for each of these columns.
	maxSummarizedColumns = 1000
	// maxExactDistinctBytes is the size of the largest input whose distinct values are counted exactly. An exact count
	// needs a hash table, and keeps the job from being split.
	maxExactDistinctBytes = 4 << 20
	// maxColumnsWithOwnAggregates is the maximum number of columns for which the query has separate aggregates per
	// column. With more columns, they share aggregates (see columnGroup), because DuckDB is slow to plan many
	// aggregates.
	maxColumnsWithOwnAggregates = 24
)

var (
	numericTypePattern = regexp.MustCompile(`^(U?(TINY|SMALL|BIG|HUGE)INT|U?INTEGER|FLOAT|DOUBLE|DECIMAL\(\d+, ?\d+\))$`)
	// unorderedTypePattern matches the types whose minimum and maximum are not useful to a reader.
	unorderedTypePattern = regexp.MustCompile(`^(STRUCT|MAP|UNION|JSON|VARIANT|GEOMETRY|BLOB)|\]$`)
)

func (in *Input) summarizedColumns() []Column {
	return in.Columns[:min(len(in.Columns), maxSummarizedColumns)]
}

// columnGroup is a group of columns of one type that share a single set of aggregates.
type columnGroup struct {
	sqlType string // the columns' type; empty if they have no useful order, and are then read as text
	columns []*Column
}

// groupColumnsByType groups the columns by type. It also returns the number of columns in the largest group.
func (in *Input) groupColumnsByType() (groups []*columnGroup, maxGroupSize int) {
	columns := in.summarizedColumns()
	byType := map[string]*columnGroup{}
	for i, c := range columns {
		if unorderedTypePattern.MatchString(c.Type) || c.IsDoubtful {
			c.Type = ""
		}
		if byType[c.Type] == nil || len(columns) <= maxColumnsWithOwnAggregates {
			byType[c.Type] = &columnGroup{sqlType: c.Type}
			groups = append(groups, byType[c.Type])
		}
		group := byType[c.Type]
		group.columns = append(group.columns, &columns[i])
		maxGroupSize = max(maxGroupSize, len(group.columns))
	}
	return groups, maxGroupSize
}

// valueAndTypeSQL returns two SQL expressions: one for the values of a group's columns, and one for their types. The
// query must report the types, because they can differ from the plan. If a value doesn't fit a guessed type, the job
// restarts with a wider type.
func (g *columnGroup) valueAndTypeSQL(maxGroupSize int) (values, types string) {
	var valueList, typeList []string
	for _, c := range g.columns {
		value := "input." + duckdb.QuoteName(c.Name)
		typeList = append(typeList, "typeof("+value+")")
		// Cast to text in two cases. First, nested values hash better as text, because DuckDB gives [] the same
		// hash as NULL. Second, a column that was empty in the sample is guessed to be VARCHAR, and may get
		// another type when the job restarts. It must then still fit into one list with the group's other text
		// columns.
		if g.sqlType == "" || g.sqlType == "VARCHAR" && maxGroupSize > 1 {
			value += "::VARCHAR"
		}
		valueList = append(valueList, value)
	}

	if maxGroupSize == 1 {
		return valueList[0], typeList[0]
	}
	return "unnest([" + strings.Join(valueList, ", ") + "])", "unnest([" + strings.Join(typeList, ", ") + "])"
}

// SummaryQuery returns the query that summarizes the columns. Pass its result to AddSummary. Unless the input is small,
// all aggregates have partial results of a fixed size. So the job can be split, and its memory doesn't grow with
// the number of records.
func (in *Input) SummaryQuery() string {
	groups, maxGroupSize := in.groupColumnsByType()
	level := "0"
	grouping := ""
	if maxGroupSize > 1 {
		level = fmt.Sprintf("unnest(range(%d))", maxGroupSize)
		grouping = " GROUP BY level"
	}

	inner := []string{level + " AS level"}
	summaries := []string{}
	for i, group := range groups {
		values, types := group.valueAndTypeSQL(maxGroupSize)
		inner = append(inner, fmt.Sprintf("%s AS v%d, %s AS t%[2]d", values, i, types))
		summaries = append(summaries, in.aggregatesSQL(group, fmt.Sprint("v", i), fmt.Sprint("t", i)))
	}

	return fmt.Sprintf("SELECT any_value(level) AS position, count(*) AS records, [%s] AS stacks FROM (SELECT %s FROM input)%s",
		strings.Join(summaries, ", "), strings.Join(inner, ", "), grouping)
}

// aggregatesSQL returns the SQL for a group's aggregates. The last two arguments name the SQL columns that hold the
// group's values and their types.
func (in *Input) aggregatesSQL(group *columnGroup, value, typ string) string {
	distinct := "count(DISTINCT " + value + ")"
	if !in.DistinctIsExact {
		distinct = in.columnSketch().bitCountSQL(value)
	}

	extremes := "min: NULL, max: NULL"
	moments := "numbers: 0, mean: NULL, stddev: NULL"
	if group.sqlType != "" {
		extremes = fmt.Sprintf("min: min(%s)::VARCHAR, max: max(%[1]s)::VARCHAR", value)
	}
	if numericTypePattern.MatchString(group.sqlType) {
		// Leave out NaN, infinity and numbers whose squares overflow, because DuckDB's stddev fails on them.
		number := fmt.Sprintf("CASE WHEN abs(%s::DOUBLE) < 1e140 THEN %[1]s::DOUBLE END", value)
		moments = fmt.Sprintf("numbers: count(%s), mean: avg(%[1]s), stddev: stddev(%[1]s)", number)
	}
	return fmt.Sprintf(`{type: any_value(%s), values: count(%s), "distinct": %s, %s, %s}`, typ, value, distinct, extremes, moments)
}

func (in *Input) columnSketch() distinctSketch { return newDistinctSketch(len(in.summarizedColumns())) }

// SummaryBatchBytes returns the batch size for SummaryQuery, given the number of slots. A job usually starts with small
// batches. These would be slow here, because each batch must initialize and write the sketches of all columns. So aim
// for two batches per slot.
func (in *Input) SummaryBatchBytes(slots int) int64 {
	const minBytes, maxBytes = 2 * maxExactDistinctBytes, 128 << 20
	return min(max(in.Bytes/int64(2*slots)+1, minBytes), maxBytes)
}

// summaryRow is a row of the result of SummaryQuery. Row N has the summary of the Nth column of each group.
type summaryRow struct {
	Position int
	Records  int64
	Stacks   []struct {
		Summary
		Type string
		// Values counts the values other than NULL. Numbers counts the values that went into the mean.
		Values, Numbers int64
	}
}

// AddSummary fills in the columns' summaries from the result of SummaryQuery, given as JSON lines.
func (in *Input) AddSummary(result []byte) error {
	groups, _ := in.groupColumnsByType()
	for i := range in.summarizedColumns() {
		in.Columns[i].Summary = &Summary{} // an empty input gives no result rows, so start with empty summaries
	}

	for line := range bytes.Lines(result) {
		var row summaryRow
		if err := json.Unmarshal(line, &row); err != nil {
			return fmt.Errorf("read the summary: %w", err)
		}
		in.Records = row.Records
		for i, got := range row.Stacks {
			if row.Records == 0 || row.Position >= len(groups[i].columns) {
				continue
			}

			s := got.Summary
			s.Nulls = row.Records - got.Values
			if !in.DistinctIsExact {
				s.Distinct = min(in.columnSketch().estimateDistinct(s.Distinct), got.Values)
			}
			if got.Numbers < got.Values { // NaN or a huge number was left out, so these would mislead
				s.Mean = nil
				s.Stddev = nil
			}
			c := groups[i].columns[row.Position]
			c.Type = got.Type
			c.Summary = &s
		}
	}
	return nil
}
