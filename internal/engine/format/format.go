// Package format connects a step's input to package textreader, and writes Arrow records as CSV, JSON lines, Parquet,
// Arrow, WebDataset, lines or a table. It also converts between Arrow types, and checks Arrow data from untrusted
// writers. It doesn't decide where the bytes come from or go, or how a job handles a bad record.
package format

import "github.com/millrace/millrace/internal/engine/processor"

// BadRecordHandler handles a bad record, as Attempt.SkipBadRecord does. It returns nil if the record may be left out.
type BadRecordHandler func(bad *processor.BadRecord) error
