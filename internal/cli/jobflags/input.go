package jobflags

import (
	"fmt"
	"regexp"
	"slices"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/runner"
)

// readerCall matches a call of a SQL function that reads files, such as read_csv.
var readerCall = regexp.MustCompile(`(?i)\b(read_\w+|parquet_scan)\s*\(`)

// noInputHint returns the error message for a query that has no input files. The message tells the user
// how to name the input.
func noInputHint(query string) string {
	refs := api.TableRefs(query)
	if i := slices.IndexFunc(refs, func(r api.TableRef) bool { return runner.IsResult(r.Name) }); i >= 0 {
		return fmt.Sprintf("a query can't name the result %s: give it to millrace submit as the input and write FROM input, "+
			"or add --table NAME=%[1]s and write FROM NAME", refs[i].Name)
	}
	call := readerCall.FindStringSubmatch(query)
	switch {
	case call == nil || slices.ContainsFunc(refs, func(r api.TableRef) bool { return api.IsInputName(r.Name) }):
		return "no input: name files, folders or patterns, or - for standard input; or let the query read only files, " +
			"as in FROM 'data.csv', and tables, as in --table NAME=FILE"
	case api.IsReader(call[1]):
		return call[1] + " takes only one path or pattern here: write FROM 'data.csv', and give options as flags, " +
			"such as --csv-header, or --table-option for one of several files"
	}
	return "a query can't call " + call[1] + ": write FROM 'data.csv' for CSV, JSON, Parquet or Arrow; " +
		"for lines of text, name the files as the input and write SELECT line FROM input"
}
