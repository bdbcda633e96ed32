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

// beyondPostgres has replacements for the extreme values that PostgreSQL refuses.
var beyondPostgres = map[string]string{
	"date": "['4713-01-01 (BC)', '5874897-12-31'][n]", "varchar": "['🦆', 'a\\'][n]",
	"timestamp": earlyAndLate, "timestamp_s": earlyAndLate, "timestamp_ms": earlyAndLate,
}

const earlyAndLate = "['4713-01-01 (BC) 00:00:00', '294247-01-10 04:00:54'][n]"

// postgresTexts and duckDBTexts map a PostgreSQL type to SQL that converts a column of that type. Together, they
// produce a text that DuckDB can cast back to the original type.
var (
	postgresTexts = map[string]string{"bytea": "encode(%s, 'hex')"}
	duckDBTexts   = map[string]string{
		"bytea": "unhex(%s)", "jsonb": "json(%s)",
		"date": eraAfterDate, "timestamp without time zone": eraAfterDate,
	}
)

const eraAfterDate = `regexp_replace(%s, '^(\S+)(.*) BC$', '\1 (BC)\2')`

func TestRoundTripThroughPostgres(t *testing.T) {
	longtest.Skip(t)
	r := newTrip(t)
	server, err := testservers.Postgres()
	if errors.Is(err, testservers.ErrMissing) {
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
		if values, ok := beyondPostgres[c.GetName()]; ok {
			replaced = append(replaced, fmt.Sprintf("CAST(%s AS %s) AS %q", values, c.GetType(), c.GetName()))
		}
	}
	r.want(r.run("", "run", "--sql", r.all, "n.csv", "-o", url+"?table=new"), 1, "", "write to the table new")
	r.all = "SELECT * REPLACE (" + strings.Join(replaced, ", ") + ") FROM (" + r.all + ")"
	r.exec("CREATE OR REPLACE TABLE original AS " + r.all)
	r.wantNotes("postgres", r.query(r.all, "n.csv", "-o", url+"?table=new"))

	// Give each column of the existing table a domain type. The types then differ from those of the written
	// columns, so Millrace checks that each value survives the conversion.
	ask("CREATE TABLE existing ()")
	var written, read []string
	for i, c := range ask("SELECT attname, atttypid::regtype FROM pg_attribute WHERE attrelid = 'new'::regclass AND attnum > 0 ORDER BY attnum") {
		name, kind := duckdb.QuoteName(string(c[0])), string(c[1])
		ask(fmt.Sprintf("CREATE DOMAIN d%d AS %s; ALTER TABLE existing ADD %s d%[1]d", i, kind, name))
		written = append(written, fmt.Sprintf(cmp.Or(postgresTexts[kind], "%s::text"), name))
		value := fmt.Sprintf(cmp.Or(duckDBTexts[kind], "%s"), fmt.Sprintf("(texts_of_row->>%d)", i))
		if i > 0 && kind == "bytea" && r.columns[i-1].GetType() != "BLOB" {
			value = "ST_AsText(ST_GeomFromWKB(" + value + "))"
		}
		// Read this struct's fields as text, because DuckDB can't cast JSON to their original types.
		if name == `"nested_text"` {
			value += "::STRUCT(b TEXT[], u TEXT, t TEXT, n TEXT)"
		}
		read = append(read, value+" AS "+name)
	}
	r.wantNotes("postgres", r.query(r.all, "n.csv", "-o", url+"?table=existing"))
	for _, table := range []string{"new", "existing"} {
		rows := ask("SELECT json_agg(ARRAY[" + strings.Join(written, ", ") + "]) FROM " + table)[0][0]
		from := fmt.Sprintf("(SELECT %s FROM unnest(%s::JSON::JSON[]) t(texts_of_row))", strings.Join(read, ", "), duckdb.QuoteString(string(rows)))
		columns := r.without(notes["postgres"]...)
		r.compare("the table "+table, columns, r.inDuckDB(spelled(columns, from, true)))
	}
}
