package script

import "github.com/millrace/millrace/internal/base/sqlname"

// Copy is the destination of COPY (…) TO.
type Copy struct {
	// Path is a file or a folder.
	Path string
	// Options are the options of COPY, with lower-case names. An option without a value is true.
	Options []Value
}

// CutCopy extracts the destination from a COPY statement at the end of a script. It returns the script with the
// COPY replaced by its query, and the destination. The query keeps its line numbers. If there is no COPY, CutCopy
// returns the script unchanged and a nil destination. It doesn't need DuckDB.
func CutCopy(sql string) (string, *Copy, error) {
	s := newSource(sql)
	statements := s.statements()
	if len(statements) == 0 || !s.is(statements[len(statements)-1].from, "copy") {
		return sql, nil, nil
	}
	statement := statements[len(statements)-1]
	what := span{statement.from + 1, s.find(statement, "to")}
	path := what.to + 1
	options := what.to + 2
	if s.is(options, "with") {
		options++
	}
	switch {
	case !s.is(what.from, "(") && s.is(s.find(what, "from"), "from"):
		return "", nil, s.refuse(statement.from, "COPY … FROM is not supported, because a job has no database: write SELECT * FROM 'file'")
	case what.isEmpty() || path >= statement.to || !s.isDestination(path):
		return "", nil, s.refuse(min(path, statement.to), copyForm)
	case options < statement.to && (!s.is(options, "(") || s.next(options) != statement.to):
		return "", nil, s.refuse(options, copyForm)
	}
	c := &Copy{Path: s.token(path).text}
	if s.is(path, "stdout") {
		c.Path = "/dev/stdout"
	}
	for _, option := range s.split(s.inside(options), ",") {
		v, ok := s.copyOption(option)
		if !ok {
			return "", nil, s.refuse(option.from, "the option %s of COPY needs one value, or a list in brackets", s.token(option.from).text)
		}
		c.Options = append(c.Options, v)
	}
	query, ok := s.copied(what)
	if !ok {
		return "", nil, s.refuse(what.from, copyForm)
	}
	return s.text[:s.token(statement.from).from] + lineBreaks(s.text[s.token(statement.from).from:s.token(what.from).from]) + query, c, nil
}

const copyForm = "Parser Error: write COPY (query) TO 'file', and options in brackets after it, as in (FORMAT csv, HEADER false)"

// isDestination reports whether a token is a path in quotes, or STDOUT.
func (s *source) isDestination(i int) bool {
	return s.token(i).quote != 0 && s.token(i).text != "" || s.is(i, "stdout")
}

// copied converts the text between COPY and TO into a query. That text is either a query in brackets, or a table
// and its columns.
func (s *source) copied(what span) (query string, ok bool) {
	switch columns := s.afterName(what.from); {
	case s.is(what.from, "("):
		return s.text[s.token(what.from).to:s.token(what.to-1).from], s.next(what.from) == what.to && !s.inside(what.from).isEmpty()
	case s.is(columns, "("):
		return "SELECT " + s.written(s.inside(columns)) + " FROM " + s.written(span{what.from, columns}), s.next(columns) == what.to
	default:
		return "FROM " + s.written(what), columns == what.to
	}
}

// copyOption parses one option of COPY: a name, optionally followed by a value or a list of values.
func (s *source) copyOption(in span) (v Value, ok bool) {
	v = Value{Name: sqlname.Fold(s.token(in.from).text), Text: "true"}
	switch value := in.from + 1; {
	case value == in.to:
		return v, true
	case s.is(value, "(", "["):
		v.Text = ""
		v.Items = []Value{}
		for _, item := range s.split(s.inside(value), ",") {
			if item.to > item.from+1 {
				return v, false
			}
			v.Items = append(v.Items, Value{Text: s.token(item.from).text})
		}
	default:
		v.Text = s.token(value).text
	}
	return v, s.next(in.from+1) == in.to
}
