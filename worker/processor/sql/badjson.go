package sql

import (
	"bytes"
	"context"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/reader"
)

// withoutJSON cuts the bad lines out of JSON text and runs the query over the
// others. Lines that need no parser to be found bad come first, then those that are no
// objects (behind some of them DuckDB reads a good line as NULL), and then those with a
// member of another type, or one that has no column.
func (r *run) withoutJSON(ctx context.Context, i *instance, relations []relation, g *gatheredText) error {
	t := relations[0]
	t.longest = r.in.MaxRecordBytes
	if err := r.cutOut(g, scanLines(g.mem.Bytes(), t.longest)); err != nil {
		return err
	}
	queries := []string{noObjects(t)}
	if !t.apart() { // where the plan tells no columns
		t.columns = r.needed(ctx, i, t.columns)
	}
	if len(t.columns) > 0 {
		queries = append(queries, misfits(t))
	}
	for _, query := range queries {
		rows, err := i.db.Rows(ctx, query)
		if err != nil {
			return err
		}
		if err := r.cutOut(g, linesOf(g.mem.Bytes(), rows)); err != nil {
			return err
		}
		if g.mem.Len() == 0 {
			return r.empty(ctx)
		}
	}
	if err := r.cutOut(g, r.strangeLines(g.mem.Bytes())); err != nil {
		return err
	}
	return r.querying(ctx, i, relations, "")
}

// strangeLines finds the lines that have a member which has no place in the columns,
// where the query would read it.
func (r *run) strangeLines(text []byte) (bad []badSpan) {
	allowed := r.members()
	if allowed == nil {
		return nil
	}
	s := newStrangers(bytes.NewReader(text), allowed, true)
	for from, line := 0, 1; ; {
		name, err := s.next()
		if err != nil {
			return bad
		}
		for ; line < s.line; line++ {
			from = lineEnd(text, from)
		}
		if last := len(bad) - 1; last < 0 || bad[last].from < from {
			bad = append(bad, badSpan{from, lineEnd(text, from), strange(name)})
		}
	}
}

// scanLines finds the lines that need no parser to be found bad.
func scanLines(text []byte, longest int64) (bad []badSpan) {
	for from := 0; from < len(text); {
		to := lineEnd(text, from)
		switch line := text[from:to]; {
		case int64(len(line)) > longest+1:
			bad = append(bad, badSpan{from, to, tooLong(longest)})
		case !utf8.Valid(line):
			bad = append(bad, badSpan{from, to, "invalid UTF-8"})
		}
		from = to
	}
	return bad
}

// noObjects is a query for the numbers of the records that are no objects.
func noObjects(t relation) string {
	return fmt.Sprintf(`SELECT CAST(n AS VARCHAR), 'the line is no JSON object' FROM (SELECT row_number() OVER () AS n, json FROM %s)
		WHERE coalesce(json_type(json) NOT IN ('OBJECT', 'NULL'), true) ORDER BY n`, objects(t.paths[0], t.longest))
}

// misfits is a query for the numbers of the objects that have a member which is not of
// its column's type, and for what is wrong: DuckDB reads NULL where they have something.
// Where it passes over errors, it takes "007" for a number, and fails for it otherwise.
func misfits(t relation) string {
	wrong, reason, read := make([]string, len(t.columns)), make([]string, len(t.columns)), t.widened(quickly)
	t.sampled = false
	for k, c := range t.columns {
		value, null := "b.json->"+duckdb.QuoteString(pointer(c)), fmt.Sprintf("a.%s IS NULL", duckdb.QuoteName(c.GetName()))
		switch kind := reader.TypeOf(read[k].GetType()).ID(); {
		case arrow.IsInteger(kind), arrow.IsFloating(kind), kind == arrow.BOOL:
			null += fmt.Sprintf(" OR TRY(json_transform_strict(%s, %s)) IS NULL", value, duckdb.QuoteString(strconv.Quote(read[k].GetType())))
		case isNested(c) && timeList(t.csv) == "":
			null += fmt.Sprintf(" OR TRY(%s) IS NULL", memberValue(c, "b.json", strictTransform))
		}
		wrong[k] = fmt.Sprintf("((%s) AND coalesce(json_type(%s), 'NULL') <> 'NULL')", null, value)
		reason[k] = fmt.Sprintf("WHEN %s THEN %s || CAST(%s AS VARCHAR)[:40] || %s", wrong[k],
			duckdb.QuoteString(fmt.Sprintf("member %q: ", c.GetName())), value, duckdb.QuoteString(" is no "+c.GetType()))
	}
	return fmt.Sprintf(`SELECT CAST(b.n AS VARCHAR), CASE %s END FROM (%s) a POSITIONAL JOIN (SELECT row_number() OVER () AS n, json FROM %s) b
		WHERE %s ORDER BY b.n`, strings.Join(reason, " "), t.as(t.columns, ", ignore_errors = true"), objects(t.paths[0], t.longest), strings.Join(wrong, " OR "))
}

// linesOf are the places of bad records in JSON text, by rows of their numbers and what
// is wrong with them.
func linesOf(text []byte, rows [][]string) (bad []badSpan) {
	if len(rows) == 0 {
		return nil
	}
	starts := recordStarts(text, nil)
	for _, row := range rows {
		if n, err := strconv.Atoi(row[0]); err == nil && n <= len(starts) {
			from := starts[n-1]
			bad = append(bad, badSpan{from, lineEnd(text, from), row[1]})
		}
	}
	return bad
}

// objects is a table of the records of JSON lines, NULL for those that are none.
func objects(path string, longest int64) string {
	return fmt.Sprintf("read_json_objects(%s, format = 'newline_delimited', ignore_errors = true, maximum_object_size = %d)", pathList([]string{path}), longest)
}

// malformed is which record of a file is the first that is no JSON, from 1; 0 for none.
// DuckDB's messages are wrong by one at times.
func malformed(ctx context.Context, db *duckdb.DB, path string, longest int64) int {
	rows, err := db.Rows(ctx, fmt.Sprintf(`SELECT CAST(n AS VARCHAR) FROM (SELECT row_number() OVER () AS n, json
		FROM %s) WHERE json IS NULL LIMIT 1`, objects(path, longest)))
	if err != nil || len(rows) == 0 {
		return 0
	}
	n, _ := strconv.Atoi(rows[0][0])
	return n
}

// fill makes a file hold text.
func fill(mem *duckdb.MemFile, text []byte) error {
	if err := mem.Reset(); err != nil {
		return err
	}
	space, err := mem.Space(len(text))
	if err != nil {
		return err
	}
	mem.Advance(copy(space, text))
	return mem.Seal()
}

var jsonPlace = regexp.MustCompile(`(?s).* in (?:line|record/value) \d+: `)

// jsonReason is what a message says, without the place in a file that nobody
// knows.
func jsonReason(err error) string {
	return strings.TrimRight(jsonPlace.ReplaceAllLiteralString(told(err, ""), ""), ". ")
}
