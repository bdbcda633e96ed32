// Package duckdb is the engine's interface to DuckDB. It opens instances with restricted file access,
// runs cancellable queries that stream Arrow batches, and lets queries read Arrow streams as tables. Its
// callers decide which queries run, and which data the queries may see.
//
// This package belongs to the core, and needs no cgo. The library itself is in the driver, package native. In a program
// that doesn't link the driver, the functions that need the library return ErrNotBuilt.
package duckdb

import (
	"errors"
	"fmt"
	"strings"
	"syscall"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// StreamFunctionName is the name of the SQL table function that returns the records of the most recently attached
// Stream. A query may read these records only once.
const StreamFunctionName = "millrace_stream"

// TableParameterName is the named parameter of StreamFunctionName that selects an attached table instead of the stream.
const TableParameterName = "of_table"

// TableScanSQL returns the SQL that scans an attached table.
func TableScanSQL(name string) string {
	return fmt.Sprintf("%s(%s := %s)", StreamFunctionName, TableParameterName, QuoteString(name))
}

// DefaultRowEstimate is the row count that DuckDB assumes for a stream of unknown size.
const DefaultRowEstimate = 1 << 20

// Options limit what an instance may read and use.
type Options struct {
	// AllowedFolders hold the files that queries may read. Links that lead out of them are refused.
	AllowedFolders []string
	// TempDir is the folder to which queries spill. If it is empty, they can't spill. DuckDB creates the folder on
	// first use. Queries may read all files in it, so each instance needs its own folder.
	TempDir string
	// PlanningOnly means that the instance only parses and binds queries, and that its statements are subject to
	// PlanningLimits. Such an instance ignores Settings until DB.EndPlanning is called.
	PlanningOnly bool
	Settings
}

// Settings are the options that don't affect file access.
type Settings struct {
	// Threads is the number of threads that a query may use, including the caller's. Zero means 1.
	Threads int
	// MemoryBytes limits the memory for the instance's data. Zero means most of the machine's memory.
	MemoryBytes int64
	// MaxTempBytes limits the size of the data that queries spill to disk. Zero means no limit.
	MaxTempBytes int64
	// TimeZone is an IANA name; UTC if empty.
	TimeZone string
	// CacheParquetFooters caches the metadata of Parquet files. DuckDB then doesn't notice a changed file if its size
	// is the same and its modification time is in the same second.
	CacheParquetFooters bool
	// TrackProgress enables the progress tracking that DB.Progress needs.
	TrackProgress bool
}

// ErrorKind classifies errors by what the caller can do about them.
type ErrorKind int

const (
	// KindQuery is an error in the query itself: it can't be parsed or bound.
	KindQuery ErrorKind = iota
	// KindData is an error in the data, such as a failed conversion, an overflow or a malformed file.
	KindData
	// KindMemory means that the instance's memory did not suffice.
	KindMemory
	// KindPermission is an access to a file or setting that is locked.
	KindPermission
	// KindInterrupt means that the query was interrupted.
	KindInterrupt
	// KindIO is a file that could not be read or written.
	KindIO
	// KindInternal is a failure of DuckDB itself.
	KindInternal
)

// Error is an error of DuckDB.
type Error struct {
	Kind ErrorKind
	// Message is the error message from DuckDB. It may quote a line of the query.
	Message string
}

// Error is DuckDB's message.
func (e *Error) Error() string { return e.Message }

// Is matches an error of KindIO with the system's error that caused it, which DuckDB reports only as text.
func (e *Error) Is(target error) bool {
	errno, isErrno := target.(syscall.Errno)
	return isErrno && e.Kind == KindIO && strings.Contains(strings.ToLower(e.Message), ": "+strings.ToLower(errno.Error()))
}

// KindOf returns the kind of err, and whether err came from DuckDB.
func KindOf(err error) (ErrorKind, bool) {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Kind, true
	}
	return 0, false
}

// QuoteString returns a SQL string literal. If the text contains a NUL byte, it returns an expression with chr(0)
// instead, because DuckDB would take that byte for the end of the query.
func QuoteString(text string) string {
	quoted := "'" + strings.ReplaceAll(text, "'", "''") + "'"
	if strings.Contains(text, "\x00") {
		return "(" + strings.ReplaceAll(quoted, "\x00", "' || chr(0) || '") + ")"
	}
	return quoted
}

// QuoteStrings returns a SQL list of strings.
func QuoteStrings(texts []string) string {
	quoted := make([]string, len(texts))
	for i, text := range texts {
		quoted[i] = QuoteString(text)
	}
	return "[" + strings.Join(quoted, ", ") + "]"
}

// QuoteName returns a quoted SQL identifier.
func QuoteName(name string) string {
	return `"` + strings.ReplaceAll(name, `"`, `""`) + `"`
}

// ColumnNamesSQL returns the names of columns for a SELECT.
func ColumnNamesSQL(columns []*workpb.Column) string { return formatColumnList(columns, "%[1]s") }

// ColumnDefinitionsSQL returns the definitions of columns for a CREATE TABLE.
func ColumnDefinitionsSQL(columns []*workpb.Column) string { return formatColumnList(columns, "%s %s") }

// SelectNullsSQL returns a query for one row of NULLs with these columns.
func SelectNullsSQL(columns []*workpb.Column) string {
	return "SELECT " + formatColumnList(columns, "CAST(NULL AS %[2]s) AS %[1]s")
}

// formatColumnList formats each column's quoted name and type with the given format string, and joins the results with
// commas.
func formatColumnList(columns []*workpb.Column, layout string) string {
	items := make([]string, len(columns))
	for i, c := range columns {
		items[i] = fmt.Sprintf(layout, QuoteName(c.GetName()), c.GetType())
	}
	return strings.Join(items, ", ")
}
