// Package format converts between Arrow records and files. It feeds a step's input to package textreader, and writes
// records as CSV, JSON lines, Parquet, Arrow, WebDataset, lines or a table. It also converts between Arrow types, and
// checks Arrow data from untrusted writers. It leaves to its callers where the bytes come from or go, and how a job
// handles a bad record.
//
// The files are grouped by their prefix:
//
//	read     decodes an input's text in chunks; start at DecodeText
//	encode   writes records, and formats values as text; start at NewEncoder
//	parquet  encodes row groups, and joins them into a file
//	arrow    reads and validates untrusted Arrow data
//	types    maps between the types of DuckDB, Arrow and Parquet, and casts values
//	step     wraps these functions as the steps of a plan
package format

import "github.com/millrace/millrace/internal/engine/processor"

// BadRecordHandler handles a bad record, as Attempt.SkipBadRecord does. It returns nil if the record may be left out.
type BadRecordHandler func(bad *processor.BadRecord) error
