package jobspec

import (
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// QuoteIdentifierIfNeeded returns a column's name as a user must write it in a query or in --types. It adds
// quotes only if they are needed.
func QuoteIdentifierIfNeeded(name string) string {
	if bareIdentifierPattern.MatchString(name) && !slices.Contains(reservedWords, sqlname.FoldCase(name)) {
		return name
	}
	return `"` + strings.ReplaceAll(name, `"`, `""`) + `"`
}

var bareIdentifierPattern = regexp.MustCompile(`^[A-Za-z_]\w*$`)

// reservedWords are the keywords that DuckDB doesn't accept as a column's name. Its other
// keywords, such as "name" and "year", need no quotes.
var reservedWords = strings.Fields(`
all analyse analyze and anti any array as asc asof asymmetric at authorization binary both by case
cast check collate collation column concurrently constraint create cross default deferrable desc
describe distinct do else end except false fetch for foreign freeze from full glob group having
ilike in initially inner intersect into is isnull join lambda lateral leading left like limit
natural not notnull null offset on only or order outer overlaps pivot pivot_longer pivot_wider
placing positional primary qualify references returning right select semi show similar some
summarize symmetric table tablesample then to trailing true union unique unpack unpivot using
variadic verbose when where window with
`)
