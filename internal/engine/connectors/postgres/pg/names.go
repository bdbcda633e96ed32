package pg

import (
	"context"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Name is the name of a schema, a table or a column, as a user has written it.
type Name struct {
	// Unquoted is the name without its quotes.
	Unquoted string
	// IsQuoted means that the name was in double quotes, so its case must match.
	IsQuoted bool
}

// quotedNamePattern matches a name in double quotes at the start of a text. A quote inside the name is doubled.
var quotedNamePattern = regexp.MustCompile(`^ *"((?:[^"]|"")+)" *`)

// ParseName reads one name. A text that is not wholly in double quotes is taken as it is.
func ParseName(text string) Name {
	if found := quotedNamePattern.FindStringSubmatch(text); found != nil && found[0] == text {
		return Name{Unquoted: strings.ReplaceAll(found[1], `""`, `"`), IsQuoted: true}
	}
	return Name{Unquoted: text}
}

// HasMalformedQuotes reports whether a name begins with a double quote, but is not a whole quoted name.
func (n Name) HasMalformedQuotes() bool { return !n.IsQuoted && strings.HasPrefix(n.Unquoted, `"`) }

// IndexIn is like IndexOfName, but a quoted name matches only its exact spelling.
func (n Name) IndexIn(names []string) (int, error) {
	if n.IsQuoted {
		return slices.Index(names, n.Unquoted), nil
	}
	return IndexOfName(names, n.Unquoted)
}

// splitNames splits a list at each separator outside a quoted name. The names keep their quotes.
func splitNames(list, separator string) (names []string) {
	for {
		quoted := quotedNamePattern.FindString(list)
		unquoted, rest, hasMore := strings.Cut(list[len(quoted):], separator)
		names = append(names, quoted+unquoted)
		if !hasMore {
			return names
		}
		list = rest
	}
}

// TableName is the name of a table, which may follow that of its schema.
type TableName []Name

// ParseTableName reads a name such as orders, sales.orders or "Sales"."Order". The result is never empty.
func ParseTableName(text string) (table TableName) {
	for _, part := range splitNames(text, ".") {
		table = append(table, ParseName(part))
	}
	return table
}

// String returns the name with quotes only around the parts that have a dot.
func (t TableName) String() string {
	parts := t.Identifier()
	for i, part := range parts {
		if strings.Contains(part, ".") {
			parts[i] = quoteIdentifier(part)
		}
	}
	return strings.Join(parts, ".")
}

// Identifier returns the parts without their quotes.
func (t TableName) Identifier() (parts pgx.Identifier) {
	for _, part := range t {
		parts = append(parts, part.Unquoted)
	}
	return parts
}

// MayNameSameTable reports whether the parts of two names match. Case counts only where both parts are quoted.
func (t TableName) MayNameSameTable(other TableName) bool {
	return slices.EqualFunc(t, other, func(a, b Name) bool {
		if a.IsQuoted && b.IsQuoted {
			return a == b
		}
		return sqlname.Equal(a.Unquoted, b.Unquoted)
	})
}

// IndexOfName returns the index of a name in a list. If there is no exact match, it ignores case, and then requires
// that only one name matches. It returns -1 if nothing matches.
func IndexOfName(names []string, name string) (int, error) {
	if at := slices.Index(names, name); at >= 0 {
		return at, nil
	}
	similar := func(other string) bool { return sqlname.Equal(other, name) }
	at := slices.IndexFunc(names, similar)
	if next := slices.IndexFunc(names[at+1:], similar); next >= 0 {
		return -1, processor.Fatal("the name %q could mean %q or %q in PostgreSQL: spell it as one of them",
			name, names[at], names[at+1+next]).MarkInSideTable()
	}
	return at, nil
}

// ResolveTableName returns the names of a table and its schema as they are spelled in the database. It leaves unknown
// names unchanged.
func ResolveTableName(ctx context.Context, conn *Conn, table TableName) (pgx.Identifier, error) {
	const tables = `SELECT relname FROM pg_class WHERE lower(relname::text COLLATE "default") = lower($1) AND relkind IN ('r', 'p', 'v', 'm', 'f') AND `
	name := table.Identifier()
	// respell replaces one part of the name by its spelling among the names that the query returns.
	respell := func(part int, query string, more ...any) error {
		rows, _ := conn.Query(ctx, query, append([]any{name[part]}, more...)...) // any error is reported by rows
		names, err := pgx.CollectRows(rows, pgx.RowTo[string])
		if err != nil {
			return ExplainError("look for the table "+table.String(), err)
		}
		at, err := table[part].IndexIn(names)
		if at >= 0 {
			name[part] = names[at]
		}
		return err
	}

	last := len(name) - 1
	if last == 0 {
		return name, respell(last, tables+"pg_table_is_visible(oid)")
	}
	if err := respell(last-1, `SELECT nspname FROM pg_namespace WHERE lower(nspname::text COLLATE "default") = lower($1)`); err != nil {
		return name, err
	}
	return name, respell(last, tables+"relnamespace = to_regnamespace($2)", quoteIdentifier(name[last-1]))
}

func quoteIdentifier(name string) string { return pgx.Identifier{name}.Sanitize() }
