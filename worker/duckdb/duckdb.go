// Package duckdb is a thin layer over the DuckDB library that is linked into
// the worker: locked-down instances, queries that stream Arrow record batches
// and can be cancelled, and Arrow streams as tables. Its callers decide
// which queries run, and what they may see.
//
// The library needs cgo. A build without it has the same functions, which all
// return ErrNotBuilt.
package duckdb

import (
	"errors"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// ErrNotBuilt is the error of every function in a build without cgo.
var ErrNotBuilt = errors.New("this build has no SQL: build with cgo and a C++ compiler")

// Options say what an instance may use and see.
type Options struct {
	// Threads that a query may use, with the caller's; 1 if 0.
	Threads int
	// MemoryBytes limits the instance's data; most of the machine if 0.
	MemoryBytes int64
	// TempDir is where queries spill; they can't if it is empty. DuckDB creates it on first use.
	TempDir string
	// MaxTempBytes limits what is spilled; no limit if 0.
	MaxTempBytes int64
	// TimeZone is an IANA name; UTC if empty.
	TimeZone string
	// AllowedFolders hold the files that queries may read. Links that lead out of them are refused.
	AllowedFolders []string
}

// Kind tells errors apart by what the caller can do about them.
type Kind int

const (
	// KindQuery is a fault of the query itself: it can't be parsed or bound.
	KindQuery Kind = iota
	// KindData is a failure on the data that the query met: a conversion, an
	// overflow, a malformed file.
	KindData
	// KindMemory means that the instance's memory did not suffice.
	KindMemory
	// KindPermission is an access to a file or setting that is locked.
	KindPermission
	// KindInterrupt means that the query was interrupted.
	KindInterrupt
	// KindIO is a file that could not be read or written.
	KindIO
	// KindInternal is a fault of DuckDB itself.
	KindInternal
)

// Error is an error of DuckDB.
type Error struct {
	Kind Kind
	// Message is DuckDB's own. It may quote a line of the query.
	Message string
}

// Error is DuckDB's message.
func (e *Error) Error() string { return e.Message }

// KindOf returns the kind of err, and whether err came from DuckDB.
func KindOf(err error) (Kind, bool) {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Kind, true
	}
	return 0, false
}

// QuoteString returns a SQL string literal.
func QuoteString(text string) string {
	return "'" + strings.ReplaceAll(text, "'", "''") + "'"
}

// QuoteName returns a quoted SQL identifier.
func QuoteName(name string) string {
	return `"` + strings.ReplaceAll(name, `"`, `""`) + `"`
}

// NameList returns the names of columns for a SELECT.
func NameList(columns []*pb.Column) string {
	list := make([]string, len(columns))
	for i, column := range columns {
		list[i] = QuoteName(column.Name)
	}
	return strings.Join(list, ", ")
}

// ColumnList returns the definitions of columns for a CREATE TABLE.
func ColumnList(columns []*pb.Column) string {
	list := make([]string, len(columns))
	for i, column := range columns {
		list[i] = QuoteName(column.Name) + " " + column.Type
	}
	return strings.Join(list, ", ")
}
