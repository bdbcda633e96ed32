package differential

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// This file generates the steps that run a program or a Go function. Each step comes with its equivalent in SQL, from
// which DuckDB computes the expected result. Most programs are simply cat, because the subject of the test is how
// Millrace encodes the records for a program and decodes its output.

// randomStep returns a random step for the table: a query, a function or a program.
func (in stepInput) randomStep(r *rand.Rand, d FileDialect) Step {
	if in.hasOnlyLineColumn && r.IntN(2) == 0 {
		return in.randomLineStep(r)
	}
	if r.IntN(3) > 0 {
		return in.randomQuery(r)
	}
	if r.IntN(3) == 0 {
		if step, ok := in.randomFunctionStep(r); ok {
			return step
		}
	}
	return in.randomProgramStep(r, d)
}

// randomProgramStep returns a step whose program passes all records through unchanged, in a random format.
func (in stepInput) randomProgramStep(r *rand.Rand, d FileDialect) Step {
	// Pass source lines on as plain lines. As records, they would include their file and offset.
	if in.isJobSource && in.hasOnlyLineColumn {
		return in.randomLineStep(r)
	}

	switch r.IntN(5) {
	case 0:
		return Step{Stages: commandStages("cat", map[string]any{"warm": true}), EquivalentSQL: identitySQL}
	case 1:
		return Step{Stages: commandStages("cat", commandFormatOptions("arrow")), EquivalentSQL: identitySQL}
	case 2:
		// Skip CSV for a CSV source, because the program would get the source's own dialect.
		if !(in.isJobSource && d.Format == "csv") {
			return in.programStepWithColumns("cat", "csv", in.csvRoundTripSQL())
		}
	}

	if in.isJobSource && d.Format == "json" &&
		slices.ContainsFunc(in.columns, func(c sqlColumn) bool { return c.name == "tz" || c.name == "country" }) {
		// Use a query instead. A program would get the source's raw text, with the original time zones and without
		// the columns from folder names.
		return in.randomQuery(r)
	}
	return in.programStepWithColumns(pickRandom(r, "cat", "grep -v '^$'"), "json", identitySQL)
}

// programStepWithColumns returns a step whose program reads and writes the given format. The step declares the table's
// columns as its output columns.
func (in stepInput) programStepWithColumns(command, format, equivalentSQL string) Step {
	s := Step{Stages: commandStages(command, commandFormatOptions(format)), EquivalentSQL: equivalentSQL}
	s.Stages[0]["columns"] = in.columnDefinitions()
	return s
}

// rawCopyStep returns a step that passes the files' bytes through unchanged. Raw bytes are a program's default input.
func rawCopyStep() Step {
	return Step{Stages: commandStages("cat", nil), EquivalentSQL: identitySQL, OutputsLines: true, CopiesInputBytes: true}
}

const identitySQL = "CREATE TABLE next AS FROM input"

func commandStages(command string, options map[string]any) []map[string]any {
	s := map[string]any{"command": command}
	if options != nil {
		s["command_options"] = options
	}
	return []map[string]any{s}
}

func commandFormatOptions(format string) map[string]any {
	o := map[string]any{"input_format": format, "output_format": format}
	if format == "json" {
		o["ok_exit"] = []int{0, 1} // grep exits with 1 on empty input
	}
	return o
}

// csvRoundTripSQL returns the SQL equivalent of writing records as CSV and reading them back: empty strings become
// NULL.
func (in stepInput) csvRoundTripSQL() string {
	all := make([]string, len(in.columns))
	for i, c := range in.columns {
		all[i] = duckdb.QuoteName(c.name)
		if c.sqlType == "VARCHAR" {
			all[i] = fmt.Sprintf("nullif(%s, '') AS %[1]s", all[i])
		}
	}
	return "CREATE TABLE next AS SELECT " + strings.Join(all, ", ") + " FROM input"
}

// columnDefinitions returns the columns in the syntax of CREATE TABLE.
func (in stepInput) columnDefinitions() string {
	all := make([]string, len(in.columns))
	for i, c := range in.columns {
		all[i] = duckdb.QuoteName(c.name) + " " + c.sqlType
	}
	return strings.Join(all, ", ")
}

// randomFunctionStep returns a step that calls a Go function. It returns false if the columns don't have the types that
// the functions need.
func (in stepInput) randomFunctionStep(r *rand.Rand) (Step, bool) {
	if in.hasOnlyLineColumn {
		return Step{}, false
	}

	var list []string
	for _, want := range functionRecordColumns {
		at := slices.IndexFunc(in.columns, func(c sqlColumn) bool { return sqlname.Equal(c.name, want.name) })
		switch {
		case at < 0:
			list = append(list, fmt.Sprintf("NULL::%s AS %s", want.sqlType, want.name))
		case in.columns[at].sqlType != want.sqlType:
			return Step{}, false
		default:
			list = append(list, want.name)
		}
	}

	record := strings.Join(list, ", ")
	call := func(name, equivalent string, order OrderEffect) Step {
		return Step{Stages: []map[string]any{{"function": name}}, EquivalentSQL: "CREATE TABLE next AS " + equivalent, Order: order}
	}
	return pickRandom(r,
		call("same", "SELECT "+record+" FROM input", PreservesOrder),
		call("all", "SELECT "+record+" FROM input", PreservesOrder),
		call("twice", fmt.Sprintf("SELECT * REPLACE (if(u = 1, k, NULL) AS k) EXCLUDE (u) FROM (SELECT %s, unnest([1, 2]) AS u FROM input)", record), PreservesOrder),
		call("totals", fmt.Sprintf(`SELECT k AS key, count(*) AS count, coalesce(sum(n), 0)::BIGINT AS n, coalesce(sum(x), 0) AS x, k AS first
			FROM (SELECT %s FROM input) WHERE k IS NOT NULL GROUP BY k ORDER BY k`, record), SortsRows),
	), true
}

// randomLineStep returns a step whose program or function processes plain lines.
func (in stepInput) randomLineStep(r *rand.Rand) Step {
	text := func(command, equivalent string, order OrderEffect) Step {
		o := map[string]any{"input_format": "lines", "output_format": "lines", "ok_exit": []int{0, 1}}
		return Step{
			Stages: commandStages(command, o), EquivalentSQL: "CREATE TABLE next AS " + equivalent, Order: order, OutputsLines: true,
		}
	}
	call := func(name, equivalent string, order OrderEffect, text bool) Step {
		return Step{
			Stages: []map[string]any{{"function": name}}, EquivalentSQL: "CREATE TABLE next AS " + equivalent, Order: order,
			OutputsLines: text,
		}
	}

	steps := []Step{
		text("grep b", "SELECT line FROM input WHERE contains(line, 'b')", PreservesOrder),
		text("awk '{ print; print }'", "SELECT line FROM (SELECT line, unnest([1, 2]) FROM input)", PreservesOrder),
		text("sort", "SELECT line FROM input", LosesOrder),
	}

	// Add functions only for raw text. Otherwise a function would get the records as JSON.
	if in.isRawText {
		steps = append(steps,
			call("double", "SELECT replace(line, 'a', 'aa') AS line FROM input", PreservesOrder, true),
			call("words", "SELECT w AS key, count(*) AS value FROM (SELECT unnest(string_split(line, ' ')) AS w FROM input) GROUP BY w ORDER BY w", SortsRows, false))
	}
	return pickRandom(r, steps...)
}
