package api

import (
	"path"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/sqlname"
)

// TableRef is a place where a query reads a table or a file.
type TableRef struct {
	// Name is the table's name. For a file it is the path, or a call such as read_csv(path).
	Name string
	// Path is the file, folder or pattern; empty if the reference can only be a name.
	Path string
	// Format is the format that a call such as read_csv asks for.
	Format pb.Format
	// Alias is the name that DuckDB gives the table; empty if the query gives one, or can't.
	Alias string
	// The reference is the query's bytes [From, To).
	From, To int
}

// TableRefs returns a query's references to tables, without those to its WITH queries. It needs no
// SQL engine, so every client can call it. The engine's parser still decides what a query may read.
func TableRefs(query string) []TableRef {
	s := refScanner{tokens: tokenize(query), levels: []sqlLevel{{}}, defined: map[string]int{}}
	for s.at = 0; s.at < len(s.tokens); s.at++ {
		s.step()
	}
	return s.refs
}

// refScanner follows the clauses of a query.
type refScanner struct {
	tokens  []sqlToken
	at      int
	levels  []sqlLevel     // one for the query, and one for each open bracket
	defined map[string]int // counts the WITH queries in scope, by lower-case name
	expects bool           // a table may come next
	refs    []TableRef
}

// sqlLevel is the text between a pair of brackets.
type sqlLevel struct {
	clause    string   // the keyword of the current clause
	call      bool     // FROM separates the arguments of a function, such as extract
	recursive bool     // its WITH queries see themselves
	defining  string   // the WITH query that is being defined
	defines   bool     // the level is the body of a WITH query
	names     []string // its WITH queries so far
}

var (
	clauseKeywords  = strings.Fields("select from where group having qualify window order limit offset union except intersect values")
	callsWithFrom   = strings.Fields("extract trim substring overlay")
	pivotKeywords   = strings.Fields("pivot unpivot pivot_wider pivot_longer")
	showKeywords    = strings.Fields("table describe summarize show")
	readerFunctions = map[string]pb.Format{
		"read_csv": pb.Format_FORMAT_CSV, "read_csv_auto": pb.Format_FORMAT_CSV, "read_parquet": pb.Format_FORMAT_PARQUET,
		"read_json": pb.Format_FORMAT_JSON, "read_json_auto": pb.Format_FORMAT_JSON, "read_ndjson": pb.Format_FORMAT_JSON,
	}
)

// IsReader reports whether a query may call a function, such as read_csv, with one path.
func IsReader(function string) bool { return readerFunctions[sqlname.Fold(function)] != 0 }

// token returns a token near the current one; the zero token beyond the ends.
func (s *refScanner) token(distance int) sqlToken {
	if i := s.at + distance; i >= 0 && i < len(s.tokens) {
		return s.tokens[i]
	}
	return sqlToken{}
}

func (s *refScanner) step() {
	level, expected := &s.levels[len(s.levels)-1], s.expects
	word, before := s.token(0).word, s.token(-1).word
	s.expects = false
	switch {
	case word == "(" || word == "[" || word == "{":
		inner := sqlLevel{call: slices.Contains(callsWithFrom, before), defines: level.clause == "with" && (before == "as" || before == "materialized")}
		if s.expects = expected; expected {
			inner.clause = "from"
		}
		s.levels = append(s.levels, inner)
	case word == ")" || word == "]" || word == "}":
		s.leave()
	case before == "." || before == "as": // a keyword is a name here
	case word == "from" && (level.call || before == "distinct"):
	case slices.Contains(clauseKeywords, word):
		level.clause, s.expects = word, word == "from"
	case word == "with" && (before == "(" || s.at == 0 || slices.Contains(showKeywords, before)):
		level.clause, level.recursive = word, s.token(1).word == "recursive"
	case level.clause == "with" && word != "recursive" && (before == "with" || before == "recursive" || before == ","):
		if level.defining = sqlname.Fold(s.token(0).text); level.recursive {
			s.define(level)
		}
	case word == "join", word == "," && level.clause == "from", expected && (word == "lateral" || word == ":" || s.token(1).word == ":"):
		s.expects = true
	case slices.Contains(pivotKeywords, word) && (expected || level.clause != "from"), slices.Contains(showKeywords, word):
		level.clause, s.expects = word, true
	case expected && s.token(0).isName():
		s.addRef(!slices.Contains(showKeywords, before) && before != ":")
	}
}

// leave closes the innermost bracket.
func (s *refScanner) leave() {
	if len(s.levels) == 1 {
		return
	}
	left := s.levels[len(s.levels)-1]
	s.levels = s.levels[:len(s.levels)-1]
	for _, name := range left.names {
		s.defined[name]--
	}
	if left.defines {
		s.define(&s.levels[len(s.levels)-1])
	}
}

// define brings a level's latest WITH query into scope.
func (s *refScanner) define(level *sqlLevel) {
	level.names = append(level.names, level.defining)
	s.defined[level.defining]++
}

// bareFile matches the file names that need no quotes, such as data.csv.gz.
var bareFile = regexp.MustCompile(`(?i)^\w+(\.\w+)?\.(csv|tsv|json|jsonl|ndjson|parquet)(\.(gz|zst))?$`)

// dottedName returns the name of up to three parts that begins at the current token, and its number of tokens.
func (s *refScanner) dottedName() (name string, tokens int) {
	for name, tokens = s.token(0).text, 1; tokens < 5 && s.token(tokens).word == "."; tokens += 2 {
		name += "." + s.token(tokens+1).text
	}
	return name, tokens
}

// addRef adds the reference that begins at the current token.
func (s *refScanner) addRef(takesAlias bool) {
	first := s.token(0)
	if name, tokens := s.dottedName(); bareFile.MatchString(name) {
		first.text, first.quote, s.at = name, '\'', s.at+tokens-1
	}
	ref := TableRef{Name: first.text, Alias: first.text, From: first.from}
	switch next := s.token(1).word; {
	case next == "(" && readerFunctions[first.word] != 0 && s.token(2).quote == '\'' && s.token(3).word == ")":
		ref.Path, ref.Format = s.token(2).text, readerFunctions[first.word]
		ref.Name = first.word + "(" + ref.Path + ")"
		s.at += 3
	case next == "(" || next == "." || s.defined[sqlname.Fold(ref.Name)] > 0:
		return
	case first.quote != 0 && strings.ContainsAny(ref.Name, "./"):
		ref.Path = ref.Name
		if stem, _, _ := strings.Cut(strings.TrimLeft(path.Base(ref.Path), "."), "."); stem != "" && !strings.ContainsAny(ref.Path, "*?[") {
			ref.Alias = stem
		}
	}
	if next := s.token(1); !takesAlias || next.word == "as" || next.isName() {
		ref.Alias = ""
	}
	ref.To = s.token(0).to
	s.refs = append(s.refs, ref)
}
