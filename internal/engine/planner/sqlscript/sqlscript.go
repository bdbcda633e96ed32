// Package sqlscript turns the SQL that a user wrote into one SELECT over named tables. It decides which statements
// may come before the query, expands parameters, macros and views, and finds the tables in DuckDB's parse tree. It
// edits the SQL text and keeps the line numbers, so that DuckDB's errors point into the user's own query.
//
// DuckDB provides parse trees only for SELECT. For CREATE MACRO, CREATE VIEW and COPY, this package parses the few
// words around the SELECT itself. The sandbox doesn't rely on this package, because package sqlsplit checks the
// final query again.
package sqlscript

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/sqlsecret"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
)

// Parse returns the query of a script, with its macros and views expanded. It returns a *sqlsplit.QueryError if the
// script is invalid or not allowed.
func Parse(ctx context.Context, db sqlsplit.Querier, sql string) (*Query, error) {
	s := tokenize(sql)
	if err := s.checkNoBucketSettings(); err != nil {
		return nil, err
	}
	if at := slices.IndexFunc(s.tokens, func(t token) bool { return t.lowerText == "`" }); at >= 0 {
		return nil, s.errorAtToken(at, `Parser Error: backticks are not supported: write a name as "my column", and a path as FROM 'orders/*.parquet'`)
	}

	s.sanitizeCommentsAndQuotes()
	statements := s.statements()

	// Record the definitions that precede the query. The text stays empty until the query itself is reached.
	expander := &macroExpander{db: db, overloadsByKey: map[macroKey][]*macro{}}
	text := ""
	for i, statement := range statements {
		var err error
		switch advice, isUnsupported := adviceByUnsupportedKeyword[s.tokenAt(statement.from).lowerText]; {
		case text != "":
			err = s.errorAtToken(statement.from, "%d statements, but only one SELECT is allowed, after any macros and views: "+
				"join queries with UNION ALL or WITH, or make them the stages of a job file", len(statements))
		case s.tokenIs(statement.from, "."):
			err = s.errorAtToken(statement.from, "the dot commands of DuckDB's shell are not supported: "+
				"remove the line, and use flags such as --output and --output-format")
		case s.tokenIs(statement.from, "set") && s.tokenIs(statement.from+1, "variable"):
			err = s.errorAtToken(statement.from, "SET VARIABLE is not supported: "+
				"write $name and add --param name=VALUE, or write CREATE MACRO name() AS value")
		case s.loadsBuiltInExtension(statement) && i < len(statements)-1: // ignore it: the extension's features are built in
		case s.tokenIs(statement.from, "create"):
			err = expander.addCreateStatement(ctx, s, statement)
		case isUnsupported:
			err = s.errorAtToken(statement.from, "%s is not supported%s", strings.ToUpper(s.tokenAt(statement.from).lowerText), advice)
		case statement.from == 0:
			text = s.text[:s.tokenAt(statement.to-1).endOffset]
		default:
			text = s.newlinesBefore(statement.from) + s.originalText(statement)
		}
		if err != nil {
			return nil, err
		}
	}

	if text == "" && len(statements) > 0 {
		return nil, s.errorAtToken(statements[len(statements)-1].from, "a query must follow the macros and views: add a semicolon and a SELECT")
	}

	if err := expander.addBuiltInMacros(ctx, s); err != nil {
		return nil, err
	}
	return expander.expandAll(ctx, text)
}

func (s *tokenizedSQL) statements() []span { return s.splitAt(span{0, len(s.tokens)}, ";") }

// loadsBuiltInExtension reports whether a statement installs or loads an extension whose features Millrace already
// provides, such as httpfs or json.
func (s *tokenizedSQL) loadsBuiltInExtension(statement span) bool {
	builtIn := []string{"httpfs", "aws", "azure", "json", "parquet", "icu", "delta", "iceberg"}
	return s.tokenIs(statement.from, "install", "load") && statement.to == statement.from+2 &&
		slices.Contains(builtIn, sqlname.FoldCase(s.tokenAt(statement.from+1).text))
}

// checkNoBucketSettings returns an error if a statement sets credentials or options for cloud storage, as CREATE
// SECRET and SET s3_region do.
func (s *tokenizedSQL) checkNoBucketSettings() error {
	for _, statement := range s.statements() {
		at := statement.from + 1
		for s.tokenIs(at, "or", "replace", "persistent", "temporary", "global", "session") {
			at++
		}
		switch name := s.tokenAt(at).lowerText; {
		case s.tokenIs(statement.from, "create") && name == "secret":
			return s.errorAtToken(statement.from, "CREATE SECRET is not supported: %s", sqlsecret.UseEnvironmentAdvice)
		case s.tokenIs(statement.from, "set") && bucketSettingPattern.MatchString(name):
			return s.errorAtToken(statement.from, "SET %s is not supported: %s", name, sqlsecret.UseEnvironmentAdvice)
		}
	}
	return nil
}

// bucketSettingPattern matches the names of DuckDB's settings for buckets.
var bucketSettingPattern = regexp.MustCompile(`^(s3|azure)_`)

// AnyTokenMatches reports whether the predicate is true for any word, name or string in a script.
func AnyTokenMatches(sql string, matches func(text string) bool) bool {
	return slices.ContainsFunc(tokenize(sql).tokens, func(t token) bool { return matches(t.text) })
}

// adviceByUnsupportedKeyword maps the first word of each unsupported statement to the advice that follows "… is not
// supported" in the error message.
var adviceByUnsupportedKeyword = func() map[string]string {
	all := map[string]string{}
	for words, advice := range map[string]string{
		"explain":          " here: write EXPLAIN or EXPLAIN ANALYZE, without options, before a query on the command line; for other jobs, use --explain or millrace report ID",
		"set reset pragma": ": use --time-zone, --slots and --max-memory for the time zone, the threads and the memory; other settings are fixed",
		"install load force": ": no extension can be added, and URLs, json, parquet, icu, delta and iceberg are built in, so remove the statement; " +
			"to run another DuckDB, use --command",
		"attach detach use import export": ", because a job has no database: export its tables as Parquet, and write FROM 'table.parquet'; " +
			"name a Delta table as FROM 'folder', and one in an Iceberg catalog as FROM 'iceberg://HOST/NAMESPACE/TABLE'; " +
			"for PostgreSQL, write 'postgres://user@host/database?table=name' after FROM or --output",
		"insert update delete merge truncate alter drop comment": ", because a query changes no table: write a SELECT, " +
			"and save its result with COPY (…) TO 'file' or --output; --append adds it to a table, and --overwrite replaces the table's rows",
		"optimize vacuum": ": remove the statement; compact and vacuum a table with Spark or deltalake",
		"restore":         ": to bring back a Delta table's version, run FROM 'orders' AT (VERSION => 3) with -o orders --overwrite",
		"call":            ": write SELECT * FROM the function",
		"begin start commit end rollback abort checkpoint analyze prepare execute deallocate": ": remove the statement",
		"copy": " here: only the last stage can have it, and only on the command line; a client of the API sets the job's sink",
	} {
		for word := range strings.FieldsSeq(words) {
			all[word] = advice
		}
	}
	return all
}()

// errorAtToken returns a *sqlsplit.QueryError whose message points to the token at the given index.
func (s *tokenizedSQL) errorAtToken(at int, format string, args ...any) error {
	queryErr := &sqlsplit.QueryError{Message: fmt.Sprintf(format, args...), Position: s.tokenAt(at).startOffset}
	return sqlsplit.AnnotateErrorPosition(queryErr, s.text)
}
