package sqlscript

import (
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// CopyDestination is the destination of COPY (…) TO.
type CopyDestination struct {
	// Path is a file or a folder.
	Path string
	// Options are the options of COPY, with lower-case names. An option without a value is true.
	Options []Constant
}

// SingleOutputMessage is the error message for a second COPY.
const SingleOutputMessage = "a job has one output: run one command for each COPY"

// HasCopy reports whether a script has a COPY statement.
func HasCopy(sql string) bool { return tokenize(sql).firstCopyStatementIndex() >= 0 }

// firstCopyStatementIndex returns the index of the first statement that is a COPY; -1 if there is none.
func (s *tokenizedSQL) firstCopyStatementIndex() int {
	return slices.IndexFunc(s.statements(), func(statement span) bool { return s.tokenIs(statement.from, "copy") })
}

// CutCopy extracts the destination from a COPY statement at the end of a script. It returns the script with the
// COPY replaced by its query, and the destination. The query keeps its line numbers and its parameters. If there is
// no COPY, CutCopy returns the script unchanged and a nil destination. It doesn't need DuckDB.
func CutCopy(sql string, params map[string]string) (string, *CopyDestination, error) {
	s := tokenize(sql)
	statements := s.statements()
	first := s.firstCopyStatementIndex()
	if first < 0 {
		return sql, nil, nil
	}
	if first < len(statements)-1 {
		return "", nil, s.errorAtToken(statements[first+1].from, SingleOutputMessage)
	}
	if _, err := s.bindParams(params); err != nil {
		return "", nil, err
	}

	// The statement has the form: COPY what TO path [WITH] [(options)].
	statement := statements[first]
	what := span{statement.from + 1, s.findKeyword(statement, "to")}
	path, options := s.parseCopyPath(what.to + 1)
	if s.tokenIs(options, "with") {
		options++
	}
	isCopyFrom := !s.tokenIs(what.from, "(") && s.tokenIs(s.findKeyword(what, "from"), "from")
	endsWithOptionList := s.tokenIs(options, "(") && s.skipTokenOrBrackets(options) == statement.to
	switch {
	case isCopyFrom:
		return "", nil, s.errorAtToken(statement.from, "COPY … FROM is not supported, because a job has no database: write SELECT * FROM 'file'")
	case what.isEmpty() || what.to+1 >= statement.to || path == "":
		return "", nil, s.errorAtToken(min(what.to+1, statement.to), copySyntaxMessage)
	case options < statement.to && !endsWithOptionList:
		return "", nil, s.errorAtToken(options, copySyntaxMessage)
	}

	c := &CopyDestination{Path: path}
	for _, option := range s.splitAt(s.spanInsideBrackets(options), ",") {
		v, ok := s.parseCopyOption(option)
		if !ok {
			return "", nil, s.errorAtToken(option.from, "the option %s of COPY needs one value, or a list in brackets", s.tokenAt(option.from).text)
		}
		c.Options = append(c.Options, v)
	}

	query, ok := s.copySourceQuery(what)
	if !ok {
		return "", nil, s.errorAtToken(what.from, copySyntaxMessage)
	}
	copyOffset := s.tokenAt(statement.from).startOffset
	queryOffset := s.tokenAt(what.from).startOffset
	return s.text[:copyOffset] + onlyNewlines(s.text[copyOffset:queryOffset]) + query, c, nil
}

const copySyntaxMessage = "Parser Error: write COPY (query) TO 'file', and options in brackets after it, as in (FORMAT csv, HEADER false)"

// parseCopyPath returns the path that starts at token i, and the index of the next token. A path is STDOUT, or quoted
// texts that are joined with ||, optionally in brackets. The path is empty if the tokens are anything else.
func (s *tokenizedSQL) parseCopyPath(i int) (path string, end int) {
	if s.tokenIs(i, "stdout") {
		return "/dev/stdout", i + 1
	}
	inBrackets := s.tokenIs(i, "(")
	if inBrackets {
		i++
	}

	// Each iteration consumes a quoted text and the two tokens of a following ||.
	for ; s.tokenAt(i).quoteChar != 0; i += 3 {
		path += s.tokenAt(i).text
		switch {
		case s.tokenIs(i+1, "|") && s.tokenIs(i+2, "|"):
		case !inBrackets:
			return path, i + 1
		case s.tokenIs(i+1, ")"):
			return path, i + 2
		default:
			return "", i
		}
	}
	return "", i
}

// copySourceQuery converts the text between COPY and TO into a query. That text is either a query in brackets, or a
// table and its columns.
func (s *tokenizedSQL) copySourceQuery(what span) (query string, ok bool) {
	switch columns := s.skipQualifiedName(what.from); {
	case s.tokenIs(what.from, "("):
		query = s.text[s.tokenAt(what.from).endOffset:s.tokenAt(what.to-1).startOffset]
		return query, s.skipTokenOrBrackets(what.from) == what.to && !s.spanInsideBrackets(what.from).isEmpty()
	case s.tokenIs(columns, "("):
		query = "SELECT " + s.originalText(s.spanInsideBrackets(columns)) + " FROM " + s.originalText(span{what.from, columns})
		return query, s.skipTokenOrBrackets(columns) == what.to
	default:
		return "FROM " + s.originalText(what), columns == what.to
	}
}

// parseCopyOption parses one option of COPY: a name, optionally followed by a value or a list of values.
func (s *tokenizedSQL) parseCopyOption(in span) (v Constant, ok bool) {
	v = Constant{Name: sqlname.FoldCase(s.tokenAt(in.from).text), Text: "true"}
	switch value := in.from + 1; {
	case value == in.to:
		return v, true
	case s.tokenIs(value, "(", "["):
		v.Text = ""
		v.Items = []Constant{}
		for _, item := range s.splitAt(s.spanInsideBrackets(value), ",") {
			if item.to > item.from+1 {
				return v, false
			}
			v.Items = append(v.Items, Constant{Text: s.tokenAt(item.from).text})
		}
	default:
		v.Text = s.tokenAt(value).text
	}
	return v, s.skipTokenOrBrackets(in.from+1) == in.to
}
