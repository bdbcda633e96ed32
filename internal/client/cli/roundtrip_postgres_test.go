package cli

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// postgresSafeExtremes has replacements for the extreme values that PostgreSQL refuses.
var postgresSafeExtremes = map[string]string{
	"date": "['4713-01-01 (BC)', '5874897-12-31'][n]", "varchar": "['🦆', 'a\\'][n]",
	"timestamp": postgresTimestampExtremes, "timestamp_s": postgresTimestampExtremes, "timestamp_ms": postgresTimestampExtremes,
}

const postgresTimestampExtremes = "['4713-01-01 (BC) 00:00:00', '294247-01-10 04:00:54'][n]"

// postgresToTextSQL and duckDBFromTextSQL map a PostgreSQL type to SQL that converts a column of that type. Together,
// they produce a text that DuckDB can cast back to the original type.
var (
	postgresToTextSQL = map[string]string{"bytea": "encode(%s, 'hex')"}
	duckDBFromTextSQL = map[string]string{
		"bytea": "unhex(%s)", "jsonb": "json(%s)",
		"date": moveBCAfterDateSQL, "timestamp without time zone": moveBCAfterDateSQL,
	}
)

const moveBCAfterDateSQL = `regexp_replace(%s, '^(\S+)(.*) BC$', '\1 (BC)\2')`

func TestRoundTrip_ThroughPostgres(t *testing.T) {
	longtest.SkipCostly(t)
	r := newRoundTripFixture(t)
	server, err := testservers.StartPostgres()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	} else if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	url := "postgres://postgres@" + server.Address + "/postgres"
	conn, err := pgconn.Connect(t.Context(), url+"?timezone=UTC&client_encoding=UTF8")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())
	ask := func(sql string) [][][]byte {
		results, err := conn.Exec(t.Context(), sql).ReadAll()
		if err != nil {
			t.Fatal(err)
		}
		return results[0].Rows
	}
	var replaced []string
	for _, c := range r.columns {
		if values, ok := postgresSafeExtremes[c.GetName()]; ok {
			replaced = append(replaced, fmt.Sprintf("CAST(%s AS %s) AS %q", values, c.GetType(), c.GetName()))
		}
	}
	r.want(r.run("", "run", "--sql", r.allTypesQuery, "n.csv", "-o", url+"?table=new"), 1, "", "write to the table new")
	r.allTypesQuery = "SELECT * REPLACE (" + strings.Join(replaced, ", ") + ") FROM (" + r.allTypesQuery + ")"
	r.execSQL("CREATE OR REPLACE TABLE original AS " + r.allTypesQuery)
	r.wantColumnWarnings("postgres", r.runQuery(r.allTypesQuery, "n.csv", "-o", url+"?table=new"))

	// Give each column of the existing table a domain type. The types then differ from those of the written
	// columns, so Millrace checks that each value survives the conversion.
	ask("CREATE TABLE existing ()")
	var written, read []string
	for i, c := range ask("SELECT attname, atttypid::regtype FROM pg_attribute WHERE attrelid = 'new'::regclass AND attnum > 0 ORDER BY attnum") {
		name, kind := duckdb.QuoteName(string(c[0])), string(c[1])
		ask(fmt.Sprintf("CREATE DOMAIN d%d AS %s; ALTER TABLE existing ADD %s d%[1]d", i, kind, name))
		written = append(written, fmt.Sprintf(cmp.Or(postgresToTextSQL[kind], "%s::text"), name))
		value := fmt.Sprintf(cmp.Or(duckDBFromTextSQL[kind], "%s"), fmt.Sprintf("(texts_of_row->>%d)", i))
		if i > 0 && kind == "bytea" && r.columns[i-1].GetType() != "BLOB" {
			value = "ST_AsText(ST_GeomFromWKB(" + value + "))"
		}
		// Read this struct's fields as text, because DuckDB can't cast JSON to their original types.
		if name == `"nested_text"` {
			value += "::STRUCT(b TEXT[], u TEXT, t TEXT, n TEXT)"
		}
		read = append(read, value+" AS "+name)
	}
	r.wantColumnWarnings("postgres", r.runQuery(r.allTypesQuery, "n.csv", "-o", url+"?table=existing"))
	for _, table := range []string{"new", "existing"} {
		rows := ask("SELECT json_agg(ARRAY[" + strings.Join(written, ", ") + "]) FROM " + table)[0][0]
		from := fmt.Sprintf("(SELECT %s FROM unnest(%s::JSON::JSON[]) t(texts_of_row))", strings.Join(read, ", "), duckdb.QuoteString(string(rows)))
		columns := r.columnsExcept(warnedColumnsByFormat["postgres"]...)
		r.wantOriginalRows("the table "+table, columns, r.queryReferenceDB(typesAndValuesSQL(columns, from, true)))
	}
}
