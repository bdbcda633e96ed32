package sqlscript

import (
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// BindParams returns a script with a string constant in place of each parameter, such as $day. It leaves quoted text
// and comments unchanged, and doesn't need DuckDB. It returns a *sqlsplit.QueryError if a parameter has no value.
func BindParams(sql string, params map[string]string) (string, error) {
	if !strings.Contains(sql, "$") {
		return sql, nil
	}

	s := tokenize(sql)
	bound, err := s.bindParams(params)
	if err != nil || len(bound) == 0 {
		return sql, err
	}

	var edits []edit
	size := len(sql)
	for _, i := range bound {
		e := edit{span{i, i + 1}, duckdb.QuoteString(s.tokenAt(i).text)}
		size += len(e.text)
		if size > jobspec.MaxQueryBytes {
			return sql, s.errorAtToken(i, "the query has more than %d bytes with its parameters: pass long values as a table", jobspec.MaxQueryBytes)
		}
		edits = append(edits, e)
	}
	return s.textWithEdits(edits), nil
}

// ParamNames returns the names of the parameters that a script uses, in lower case.
func ParamNames(sql string) (names []string) {
	for _, t := range tokenize(sql).tokens {
		if t.isParameter() {
			names = append(names, t.lowerText[1:])
		}
	}
	return names
}

// isParameter reports whether the token is a dollar sign with a name.
func (t token) isParameter() bool { return len(t.lowerText) > 1 && t.lowerText[0] == '$' }

// bindParams turns the token of each parameter into a string with the parameter's value, and returns the indexes of
// these tokens. The SQL text stays as it is.
func (s *tokenizedSQL) bindParams(params map[string]string) (bound []int, _ error) {
	values := map[string]string{}
	for name, value := range params {
		values[sqlname.FoldCase(name)] = value
	}

	for i, t := range s.tokens {
		if !t.isParameter() {
			continue
		}
		name := t.text[1:]
		value, given := values[t.lowerText[1:]]
		if !given {
			return nil, s.errorAtToken(i, "$%s has no value: add --param %[1]s=VALUE", name)
		}
		// SQL joins strings on consecutive lines. After E'…', a backslash in the value could then escape a quote.
		if s.tokenAt(i-1).quoteChar == '\'' {
			return nil, s.errorAtToken(i, "Parser Error: $%s follows a string: put || or a comma between them", name)
		}

		s.tokens[i].text = value
		s.tokens[i].lowerText = ""
		s.tokens[i].quoteChar = '\''
		bound = append(bound, i)
	}
	return bound, nil
}
