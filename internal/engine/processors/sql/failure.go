package sql

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"syscall"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// GeneratedSortAlias is the table alias in the query that the planner generates to sort records by key. The user didn't
// write that query, so error messages refer to it as a sort.
const GeneratedSortAlias = "__sort_input"

// classifyError converts an error of DuckDB to a processor.Failure, whose class tells the coordinator whether to retry
// the batch, search it for a bad record, or fail the job. Errors from the input or the output keep their own class.
func (r *queryRun) classifyError(ctx context.Context, err error) error {
	if _, ok := errors.AsType[*processor.Failure](err); ok || err == nil {
		return err
	}
	if _, ok := errors.AsType[outputWriteError](err); ok {
		return errors.Unwrap(err)
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}

	kind, ok := duckdb.KindOf(err)
	if !ok {
		return err
	}
	message := strings.TrimSpace(err.Error())
	switch kind {
	case duckdb.KindMemory:
		// Keep only the first line. The rest suggests settings that a job can't change.
		message, _, _ = strings.Cut(message, "\n")
		what := "the query"
		if strings.Contains(r.step.sql, GeneratedSortAlias) {
			what = "the sort for the reducers or for --partition-by"
		}
		remedy := cmp.Or(r.attempt.OutOfMemoryHint, "raise --max-memory")
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "%s %s (%s): %s", what, note.OutOfMemoryPhrase, remedy, message)
	case duckdb.KindQuery, duckdb.KindPermission:
		return processor.Fatal("%s", message)
	case duckdb.KindData:
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA, "%s", r.addCSVFlagHint(stripGeneratedNames(message)))
	case duckdb.KindInternal:
		// No record is to blame. This class is retried, but neither a job nor a stream searches it for bad records.
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "DuckDB failed with an internal error: %s", message)
	case duckdb.KindIO:
		if failure := processor.AsIOFailure(err); failure != nil {
			return failure
		}
		if strings.Contains(sqlname.FoldCase(message), "no space left") {
			return fmt.Errorf("%w (%s)", syscall.ENOSPC, message)
		}
	}
	return err
}

var (
	// generatedColumnPattern matches the columns that package sqlsplit adds, such as __c0 and __t0_4.
	generatedColumnPattern     = regexp.MustCompile(`\b__[a-z]+\d`)
	generatedCastSourcePattern = regexp.MustCompile(` when casting from source column __[a-z]+\d\w*`)
)

// failedCastPattern extracts the offending text from DuckDB's message about a failed cast to a number, a boolean or a
// time.
var failedCastPattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`(?:Could not convert string|field format:|out of range:|Could not parse string) ['"](.{1,60}?)['"](?: to | according |, expected|$)`)
})

// addCSVFlagHint extends the message about a failed cast: it suggests the CSV flags with which the text could have
// been parsed. It does so even for records from an earlier stage, because these may have come from CSV too.
func (r *queryRun) addCSVFlagHint(message string) string {
	fromCSV := r.in.Format == pb.Format_FORMAT_CSV || r.in.Format == pb.Format_FORMAT_ARROW || len(r.step.spec.GetTables()) > 0
	first, _, _ := strings.Cut(message, "\n")
	if match := failedCastPattern().FindStringSubmatch(first); match != nil && fromCSV {
		if flags, _ := format.SuggestCSVFlags("", match[1]); flags != "" {
			return first + " (to read such a value from CSV, use " + flags + ")" + message[len(first):]
		}
	}
	return message
}

// stripGeneratedNames removes the parts of DuckDB's message that quote SQL which the user didn't write.
func stripGeneratedNames(message string) string {
	if text, excerpt, _ := strings.Cut(message, "\nLINE "); generatedColumnPattern.MatchString(excerpt) {
		message = strings.TrimSpace(text)
	}
	return generatedCastSourcePattern.ReplaceAllString(message, "")
}
