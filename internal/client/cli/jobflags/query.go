package jobflags

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
)

// A query on the command line is either SQL text or the path of a .sql file. This file tells both apart from input
// paths and reads them. It also maps the errors of DuckDB back to a line and a column of the user's query file.

// sqlKeywordPattern matches a word that nearly every query has.
var sqlKeywordPattern = regexp.MustCompile(`(?i)\b(select|from)\b`)

// queryStartPattern matches the start of nearly every query, but hardly any file name.
var queryStartPattern = regexp.MustCompile(`(?i)^\s*((select|with)\s.*\bfrom|from\s+input)\b`)

// IsQueryText reports whether an argument is the text of a query, and not a path. A URL or the name of an
// existing file is always a path. Any other argument is a query if it has a space, a quote or a parenthesis.
// The exception is a name such as "my job.yaml", which is more likely a missing file.
func IsQueryText(arg string) bool {
	if !strings.ContainsAny(arg, " \t\n'(") || location.IsURL(arg) {
		return false
	}
	table, _ := location.CutTableParams(arg) // remove any snapshot parameters, such as a timestamp, from the path
	if _, err := os.Lstat(table); err == nil {
		return false
	}
	looksLikeFileName := IsJobFile(arg) || isQueryFile(arg)
	return !looksLikeFileName || sqlKeywordPattern.MatchString(arg)
}

// IsQueryTextOrFile reports whether an argument is a query, or the path of a file with a query.
func IsQueryTextOrFile(arg string) bool { return IsQueryText(arg) || isQueryFile(arg) }

func isQueryFile(path string) bool { return strings.ToLower(location.Ext(path)) == ".sql" }

// Query is a query from the command line.
type Query struct {
	Text string
	// File is the path of the file that holds the text. It is empty if the user typed the text.
	File string
	// Explain is the kind of EXPLAIN that the text starts with. The job gets the query without the EXPLAIN.
	Explain sqlscript.ExplainMode
}

// readQuery returns the query for a command-line argument or a value of --sql. The argument is either the query's
// text or the path of a query file.
func readQuery(arg string) (Query, error) {
	if !isQueryFile(arg) || IsQueryText(arg) {
		return Query{Text: arg}, nil
	}

	text, err := readSourceFile(arg)
	if err != nil {
		return Query{}, fmt.Errorf("query file: %w", err)
	}
	text = bom.Trim(text)
	if strings.TrimSpace(text) == "" {
		return Query{}, fmt.Errorf("the query file %s is empty", arg)
	}
	return Query{Text: text, File: arg}, nil
}

// Queries holds one Query for each step of a command line. The Query is empty if the step is not SQL.
type Queries []Query

// extractQueries reads the queries of a command line, and stores each query's text in its step. Without a flag such
// as --sql or --command, the first argument can be the query. extractQueries returns the remaining arguments.
func (f *Flags) extractQueries(args []string) (all Queries, rest []string, err error) {
	if !f.isAnyFlagSet(processorFlags...) && len(args) > 0 && IsQueryTextOrFile(args[0]) {
		if err := f.cmd.Flags().Set("sql", args[0]); err != nil {
			return nil, nil, err
		}
		args = args[1:]
	}

	// The job already has steps from flags, so refuse a query that is given without --sql. It would be unclear
	// where that query belongs among the steps.
	if len(f.steps) > 0 && len(args) > 0 && IsQueryText(args[0]) && queryStartPattern.MatchString(args[0]) {
		return nil, nil, fmt.Errorf("%.60q looks like a query, but the job has another step: put --sql before it. Steps run in the order of their flags", args[0])
	}

	all = make(Queries, len(f.steps))
	for i, s := range f.steps {
		if s.flagName != "sql" {
			continue
		}
		all[i], err = readQuery(s.value)
		if err != nil {
			return nil, nil, err
		}
		f.steps[i].value, all[i].Explain = sqlscript.CutExplain(all[i].Text)
	}
	return all, args, nil
}

// filePaths returns the paths of the query files.
func (all Queries) filePaths() (paths []string) {
	for _, q := range all {
		if q.File != "" {
			paths = append(paths, q.File)
		}
	}
	return paths
}

// ExplainKind returns the kind of EXPLAIN in the first query that has an EXPLAIN prefix. That prefix applies to the
// whole job.
func (all Queries) ExplainKind() (first sqlscript.ExplainMode) {
	for _, q := range all {
		first = cmp.Or(first, q.Explain)
	}
	return first
}

// duckDBErrorExcerptPattern matches the excerpt at the end of a DuckDB error message: one line of the query, which may
// be shortened with "...", and a caret below the mistake. It captures the label, the line number, the excerpt and the
// caret's indentation. For example:
//
//	LINE 2: ... WHERE prize > 10
//	                  ^
var duckDBErrorExcerptPattern = regexp.MustCompile(`(?m)^(LINE (\d+): (?:\.\.\.)?)(.*?)(?:\.\.\.)?\r?\n( *)\^`)

// errorPosition returns the line and the column in the query that a DuckDB error points to, counted from 1. It returns
// 0, 0 if the error quotes no part of the query.
func (q Query) errorPosition(message string) (line, column int) {
	match := duckDBErrorExcerptPattern.FindStringSubmatch(message)
	if match == nil {
		return 0, 0
	}
	label := match[1]
	excerpt := match[3]
	indent := match[4]

	lines := strings.Split(q.Text, "\n")
	line, _ = strconv.Atoi(match[2])
	if line < 1 || line > len(lines) {
		return 0, 0
	}

	// Find the excerpt in the line. DuckDB may have seen the query with its comments replaced by spaces.
	quoted := lines[line-1]
	if !strings.Contains(quoted, excerpt) {
		quoted = strings.Split(sqlscript.WithoutComments(q.Text), "\n")[line-1]
	}
	before, _, found := strings.Cut(quoted, excerpt)
	if !found {
		return 0, 0 // the excerpt is from a query that the planner has generated
	}

	// Count the characters of the original line, because a blanked comment has one space for each byte.
	caretOffset := max(len(indent)-len(label), 0) // within the excerpt
	head := fmt.Sprintf("%.*s", len([]rune(before))+caretOffset, quoted)
	return line, len([]rune(lines[line-1][:len(head)])) + 1
}

// WithErrorPosition prefixes an error message with a file name, line and column, if the message points into a query
// file. It returns other messages unchanged.
func (all Queries) WithErrorPosition(message string) string {
	for _, q := range all {
		if line, column := q.errorPosition(message); line > 0 && q.File != "" {
			return fmt.Sprintf("%s:%d:%d: %s", q.File, line, column, message)
		}
	}
	return message
}

// annotateErrorPositions relabels the validation errors that are about queries from the command line. It names the
// query, as in "the query of step 2". If the query came from a file, it also sets the error's line and column in that
// file.
func (all Queries) annotateErrorPositions(faults jobspec.Faults) jobspec.Faults {
	for n, q := range all {
		name := "the query"
		if len(all) > 1 {
			name = fmt.Sprintf("the query of step %d", n+1)
		}
		for i := range faults {
			if f := &faults[i]; q.Text != "" && f.Path == fmt.Sprintf("stages[%d].sql", n) {
				f.Path = name
				f.File = q.File
				if q.File != "" {
					f.Line, f.Column = q.errorPosition(f.Problem + "\n" + f.Meant)
				}
			}
		}
	}
	return faults
}
