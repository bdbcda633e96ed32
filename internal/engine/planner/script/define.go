package script

import (
	"cmp"
	"context"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/planner/derive"
)

// definitions are the macros and views of a script. They never reach DuckDB's catalog, so no other job can see them.
type definitions struct {
	db     derive.Querier
	macros map[key][]*macro // the overloads of each macro or view
	names  int              // the number of names that expansions have generated so far

	rounding []string // see Query.Rounding
}

// key identifies a macro or a view.
type key struct {
	kind string // scalarMacro, tableMacro or view
	name string // in lower case
}

const (
	scalarMacro = "macro"
	tableMacro  = "table macro"
	view        = "view"
)

// macro is a view, or one overload of a macro.
type macro struct {
	parameters []parameter
	scalar     bool
	// columns is a view's list of column names, in brackets; empty if it has none.
	columns string
	// tree is a parsed query that wraps the macro's body. The body starts at the query's first bracket.
	*tree
	body span
}

// parameter is a macro's parameter. The fields typ and fallback hold the SQL of its type and its default value,
// and may be empty.
type parameter struct{ name, typ, fallback string }

// castInteger matches a bound argument that is an integer literal, which no cast rounds.
var castInteger = regexp.MustCompile(`^CAST\(-? ?\d+ AS `)

// roundingType matches the names of the integer and decimal types. A cast to such a type may round a number.
var roundingType = regexp.MustCompile(`(?i)^(u?(tiny|small|big|huge)?int(eger|\d*)|dec(imal)?|numeric|long|short|signed)\b`)

// add parses a statement CREATE [OR REPLACE] [TEMP] MACRO|FUNCTION|VIEW [IF NOT EXISTS] name …, and records the
// definition.
func (d *definitions) add(ctx context.Context, s *source, statement span) error {
	at := statement.from + 1
	skip := func(words ...string) bool {
		for i, word := range words {
			if !s.is(at+i, word) {
				return false
			}
		}
		at += len(words)
		return true
	}
	replaces := skip("or", "replace")
	_ = skip("temp") || skip("temporary")
	k := key{kind: scalarMacro}
	switch {
	case skip("view"):
		k.kind = view
	case skip("macro"), skip("function"):
	case s.is(at, "table"):
		return s.refuse(statement.from, "CREATE TABLE is not supported, because a job has no database: "+
			"write CREATE VIEW before a query, or save a result with COPY (…) TO 'file.parquet'")
	default:
		return s.refuse(statement.from, "CREATE %s is not supported: only macros and views can come before the query", strings.ToUpper(s.token(at).text))
	}
	keeps := skip("if", "not", "exists")
	name := s.afterName(at) - 1
	k.name = sqlname.Fold(s.token(name).text)
	var overloads []*macro
	for rest := (span{name + 1, statement.to}); len(overloads) == 0 || !rest.isEmpty(); {
		m, end, err := d.overload(ctx, s, &k, rest)
		if err != nil {
			return err
		}
		overloads = append(overloads, m)
		rest.from = end + 1
	}
	switch exists := d.macros[k] != nil; {
	case exists && keeps:
	case exists && !replaces:
		return s.refuse(name, "the %s %s exists already: write CREATE OR REPLACE, or choose another name", k.kind, s.token(name).text)
	default:
		d.macros[k] = overloads
	}
	return nil
}

// addBuiltIn adds the macros from derive.Macros that a script mentions but doesn't define itself.
func (d *definitions) addBuiltIn(ctx context.Context, script *source) error {
	for name, definition := range derive.Macros {
		if slices.ContainsFunc(script.tokens, func(t token) bool { return sqlname.Equal(t.text, name) }) {
			s := newSource(definition)
			if err := d.add(ctx, s, s.statements()[0]); err != nil {
				return err
			}
		}
	}
	return nil
}

// overload parses `(parameters) AS [TABLE] body`, and returns the index of the next token. For a table macro, it
// also sets k.kind.
func (d *definitions) overload(ctx context.Context, s *source, k *key, in span) (m *macro, end int, err error) {
	m = &macro{}
	as := in.from
	if s.is(in.from, "(") {
		as = s.next(in.from)
	}
	if !s.is(as, "as") || k.kind != view && as == in.from || as+1 >= in.to {
		return nil, 0, s.refuse(as, "Parser Error: write CREATE MACRO name(a, b := 1) AS expression, CREATE MACRO name(a) AS TABLE query, or CREATE VIEW name AS query")
	}
	body := span{as + 1, in.to}
	head := ""
	switch {
	case k.kind == view:
		m.columns = s.oneLine(span{in.from, as}, nil)
	case s.is(body.from, "table"):
		k.kind = tableMacro
		body.from++
		if s.is(body.from, "(") && s.is(s.next(body.from), ",") {
			body.to = s.next(body.from)
		}
	default:
		m.scalar = true
		body.to = s.find(body, ",")
		head = "SELECT "
	}
	if k.kind != view {
		m.parameters = s.parameters(s.inside(in.from))
	}
	m.tree, err = parse(ctx, d.db, s.linesBefore(body.from)+head+"("+s.written(body)+")")
	if err != nil {
		return nil, 0, err
	}
	m.body = span{len(strings.Fields(head)), len(m.tokens)}
	return m, body.to, nil
}

// parameters parses a macro's parameter list. Each parameter has the form `name [type] [:= default]`.
func (s *source) parameters(in span) (all []parameter) {
	for _, one := range s.split(in, ",") {
		assign := s.find(one, ":", "=")
		all = append(all, parameter{
			name:     s.token(one.from).text,
			typ:      s.oneLine(span{one.from + 1, assign}, nil),
			fallback: s.oneLine(span{assign + 2, one.to}, nil),
		})
	}
	return all
}

// argument is one argument of a macro call, as SQL text.
type argument struct {
	name string // empty if it is passed by position
	sql  string
	// columns are the names in the argument that may refer to the caller's columns.
	columns []string
}

// bind returns the argument for each parameter, or false if the call doesn't match the parameters.
func (m *macro) bind(arguments []argument) ([]argument, bool) {
	bound := make([]argument, len(m.parameters))
	for i, a := range arguments {
		if a.name != "" {
			i = m.parameter(a.name)
		}
		if i < 0 || i >= len(bound) || bound[i].sql != "" {
			return nil, false
		}
		bound[i] = a
	}
	for i, p := range m.parameters {
		bound[i].sql = cmp.Or(bound[i].sql, p.fallback)
		if bound[i].sql == "" {
			return nil, false
		} else if p.typ != "" {
			bound[i].sql = "CAST(" + bound[i].sql + " AS " + p.typ + ")"
		}
	}
	return bound, true
}

// parameter returns the index of a parameter; -1 if there is none of that name.
func (m *macro) parameter(name string) int {
	return slices.IndexFunc(m.parameters, func(p parameter) bool { return sqlname.Equal(p.name, name) })
}

// signature formats a macro's name and parameters for an error message.
func (m *macro) signature(name string) string {
	var shown []string
	for _, p := range m.parameters {
		shown = append(shown, strings.TrimSuffix(strings.TrimSpace(p.name+" "+p.typ)+" := "+p.fallback, " := "))
	}
	return name + "(" + strings.Join(shown, ", ") + ")"
}
