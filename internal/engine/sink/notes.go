package sink

import (
	"bytes"
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
)

// ColumnChecker is a sink that needs certain columns.
type ColumnChecker interface {
	// CheckColumns fails if the sink can't accept a result with these column names. It doesn't modify the sink.
	CheckColumns(ctx context.Context, names []string) error
}

// NoteReporter is an AttemptWriter that may change values as it writes them, and that reports such changes in notes.
type NoteReporter interface {
	// OnNote sets the function that receives notes about changed values. Call it before the first write.
	OnNote(func(*pb.Note))
}

// EncodeJSONLines returns each row as a line of JSON. If note is not nil, it receives the notes that writing a JSON
// file would produce.
func EncodeJSONLines(batch arrow.RecordBatch, note func(*pb.Note)) []byte {
	var lines bytes.Buffer // errors are ignored below: neither the buffer nor the encoder can fail
	encoder, _ := format.NewEncoder(pb.Format_FORMAT_JSON, &lines, batch.Schema(), format.EncoderOptions{OnNote: note})
	_ = encoder.Write(batch)
	_ = encoder.Close()
	return lines.Bytes()
}
