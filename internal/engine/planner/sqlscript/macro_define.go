package sqlscript

import (
	"cmp"
	"context"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
)

// This file parses CREATE MACRO and CREATE VIEW, and matches the arguments of a call with a macro's parameters. The
// definitions are substituted into the query as text (see macro_expand.go). They never reach DuckDB's catalog, so no
// other job can see them.

// macroExpander holds the macros and views of a script, and expands them.
type macroExpander struct {
	db                 sqlsplit.Querier
	overloadsByKey     map[macroKey][]*macro // the overloads of each macro or view
	generatedNameCount int                   // the number of names that expansions have generated so far
}

// macroKey identifies a macro or a view.
type macroKey struct {
	kind string // kindScalarMacro, kindTableMacro or kindView
	name string // in lower case
}

const (
	kindScalarMacro = "macro"
	kindTableMacro  = "table macro"
	kindView        = "view"
)

// macro is a view, or one overload of a macro.
type macro struct {
	parameters []macroParameter
	isScalar   bool
	// viewColumnList is a view's list of column names, in brackets; empty if it has none.
	viewColumnList string
	// parseTree is a parsed query that wraps the macro's body. The body starts at the query's first bracket.
	*parseTree
	body span
}

// macroParameter is a macro's parameter. The fields typ and defaultValue hold the SQL of its type and its default
// value, and may be empty.
type macroParameter struct{ name, typ, defaultValue string }

// decimalLiteralCastPattern matches a bound argument that is a literal with a decimal point, and whose parameter has an
// integer type.
var decimalLiteralCastPattern = regexp.MustCompile(
	`(?i)^CAST\([-+( ]*\d* ?\. ?\d*[) ]* AS (u?(tiny|small|big|huge)?int(eger|\d*)|long|short|signed)\)$`)

// addCreateStatement parses a statement CREATE [OR REPLACE] [TEMP] MACRO|FUNCTION|VIEW [IF NOT EXISTS] name …, and
// records the definition.
func (x *macroExpander) addCreateStatement(ctx context.Context, s *tokenizedSQL, statement span) error {
	at := statement.from + 1
	// skip advances past the words if they come next, and reports whether they did.
	skip := func(words ...string) bool {
		for i, word := range words {
			if !s.tokenIs(at+i, word) {
				return false
			}
		}
		at += len(words)
		return true
	}

	hasOrReplace := skip("or", "replace")
	if skipped := skip("temp"); !skipped {
		skip("temporary")
	}
	k := macroKey{kind: kindScalarMacro}
	switch {
	case skip("view"):
		k.kind = kindView
	case skip("macro"), skip("function"):
	case s.tokenIs(at, "table"):
		return s.errorAtToken(statement.from, "CREATE TABLE is not supported, because a job has no database: "+
			"write CREATE VIEW before a query, or save a result with COPY (…) TO 'file.parquet'")
	default:
		return s.errorAtToken(statement.from, "CREATE %s is not supported: only macros and views can come before the query", strings.ToUpper(s.tokenAt(at).text))
	}
	hasIfNotExists := skip("if", "not", "exists")
	name := s.skipQualifiedName(at) - 1
	k.name = sqlname.FoldCase(s.tokenAt(name).text)

	var overloads []*macro
	for rest := (span{name + 1, statement.to}); len(overloads) == 0 || !rest.isEmpty(); {
		m, end, err := x.parseOverload(ctx, s, &k, rest)
		if err != nil {
			return err
		}
		overloads = append(overloads, m)
		rest.from = end + 1
	}

	switch exists := x.overloadsByKey[k] != nil; {
	case exists && hasIfNotExists:
	case exists && !hasOrReplace:
		return s.errorAtToken(name, "the %s %s exists already: write CREATE OR REPLACE, or choose another name", k.kind, s.tokenAt(name).text)
	default:
		x.overloadsByKey[k] = overloads
	}
	return nil
}

// addBuiltInMacros adds the macros from sqlsplit.WindowMacros that a script mentions but doesn't define itself.
func (x *macroExpander) addBuiltInMacros(ctx context.Context, script *tokenizedSQL) error {
	for name, definition := range sqlsplit.WindowMacros {
		if slices.ContainsFunc(script.tokens, func(t token) bool { return sqlname.Equal(t.text, name) }) {
			s := tokenize(definition)
			if err := x.addCreateStatement(ctx, s, s.statements()[0]); err != nil {
				return err
			}
		}
	}
	return nil
}

// parseOverload parses `(parameters) AS [TABLE] body`, and returns the index of the next token. For a table macro, it
// also sets k.kind.
func (x *macroExpander) parseOverload(ctx context.Context, s *tokenizedSQL, k *macroKey, in span) (m *macro, end int, err error) {
	m = &macro{}
	as := in.from
	if s.tokenIs(in.from, "(") {
		as = s.skipTokenOrBrackets(in.from)
	}
	lacksParameterList := k.kind != kindView && as == in.from
	lacksBody := as+1 >= in.to
	if !s.tokenIs(as, "as") || lacksParameterList || lacksBody {
		return nil, 0, s.errorAtToken(as, "Parser Error: write CREATE MACRO name(a, b := 1) AS expression, "+
			"CREATE MACRO name(a) AS TABLE query, or CREATE VIEW name AS query")
	}

	body := span{as + 1, in.to}
	head := ""
	switch {
	case k.kind == kindView:
		m.viewColumnList = s.renderOnOneLine(span{in.from, as}, nil)
	case s.tokenIs(body.from, "table"):
		k.kind = kindTableMacro
		body.from++
		if s.tokenIs(body.from, "(") && s.tokenIs(s.skipTokenOrBrackets(body.from), ",") {
			body.to = s.skipTokenOrBrackets(body.from)
		}
	default:
		m.isScalar = true
		body.to = s.findKeyword(body, ",")
		head = "SELECT "
	}
	if k.kind != kindView {
		m.parameters = s.parseMacroParameters(s.spanInsideBrackets(in.from))
	}

	m.parseTree, err = parseSelect(ctx, x.db, s.newlinesBefore(body.from)+head+"("+s.originalText(body)+")")
	if err != nil {
		return nil, 0, err
	}
	m.body = span{len(strings.Fields(head)), len(m.tokens)}
	return m, body.to, nil
}

// parseMacroParameters parses a macro's parameter list. Each parameter has the form `name [type] [:= default]`.
func (s *tokenizedSQL) parseMacroParameters(in span) (all []macroParameter) {
	for _, one := range s.splitAt(in, ",") {
		assign := s.findKeyword(one, ":", "=")
		all = append(all, macroParameter{
			name:         s.tokenAt(one.from).text,
			typ:          s.renderOnOneLine(span{one.from + 1, assign}, nil),
			defaultValue: s.renderOnOneLine(span{assign + 2, one.to}, nil),
		})
	}
	return all
}

// macroArgument is one argument of a macro call, as SQL text.
type macroArgument struct {
	name string // empty if it is passed by position
	sql  string
	// referencedColumns are the names in the argument that may refer to the caller's columns.
	referencedColumns []string
}

// bindArguments returns the argument for each parameter, or false if the call doesn't match the parameters.
func (m *macro) bindArguments(arguments []macroArgument) ([]macroArgument, bool) {
	bound := make([]macroArgument, len(m.parameters))
	for i, a := range arguments {
		if a.name != "" {
			i = m.parameterIndex(a.name)
		}
		if i < 0 || i >= len(bound) || bound[i].sql != "" {
			return nil, false
		}
		bound[i] = a
	}

	for i, p := range m.parameters {
		bound[i].sql = cmp.Or(bound[i].sql, p.defaultValue)
		if bound[i].sql == "" {
			return nil, false
		}
		if p.typ != "" {
			bound[i].sql = logicalplan.MacroArgumentCast + "(" + bound[i].sql + " AS " + p.typ + ")"
		}
	}
	return bound, true
}

// parameterIndex returns the index of a parameter; -1 if there is none of that name.
func (m *macro) parameterIndex(name string) int {
	return slices.IndexFunc(m.parameters, func(p macroParameter) bool { return sqlname.Equal(p.name, name) })
}

// formatSignature formats a macro's name and parameters for an error message.
func (m *macro) formatSignature(name string) string {
	var shown []string
	for _, p := range m.parameters {
		shown = append(shown, strings.TrimSuffix(strings.TrimSpace(p.name+" "+p.typ)+" := "+p.defaultValue, " := "))
	}
	return name + "(" + strings.Join(shown, ", ") + ")"
}
