//go:build cgo

package native_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// Hints show column names as jobspec.QuoteIdentifierIfNeeded formats them, and users copy these names into queries and
// --types. So the names must be valid SQL.
func TestSQLName_QuotesOnlyWhenNeeded(t *testing.T) {
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	keywords, err := db.Rows(t.Context(), "SELECT keyword_name FROM duckdb_keywords()")
	if err != nil {
		t.Fatal(err)
	}
	works := func(name string) bool {
		query := fmt.Sprintf("SELECT CAST(%s AS VARCHAR) FROM (SELECT unnest(CAST(row(7) AS STRUCT(%[1]s INT))))", name)
		rows, err := db.Rows(t.Context(), query)
		return err == nil && fmt.Sprint(rows) == "[[7]]"
	}
	for _, row := range append(keywords, []string{"Order"}, []string{"price"}, []string{"unit price"}, []string{`a"b`}) {
		name, written := row[0], jobspec.QuoteIdentifierIfNeeded(row[0])
		if quoted := strings.HasPrefix(written, `"`); !works(written) || quoted && works(name) {
			t.Errorf("%s is written as %s", name, written)
		}
	}
}
