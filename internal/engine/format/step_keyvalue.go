package format

import (
	"bytes"
	"context"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// KeyValueLineColumns returns the two columns into which a line is split. The first contains the bytes before the
// line's first tab. The second contains the rest, including that tab and the line end, so that concatenating the two
// restores the line.
func KeyValueLineColumns() []*workpb.Column {
	return []*workpb.Column{{Name: "key", Type: "BLOB"}, {Name: "rest", Type: "BLOB"}}
}

// NewKeyValueLineStep makes the step that splits lines into records of KeyValueLineColumns, or joins such records into
// lines again. A line keeps all its bytes, including carriage returns and invalid UTF-8.
func NewKeyValueLineStep(step *workpb.PairStep) processor.StepFunc {
	if step.GetJoin() {
		return joinKeyValueLines
	}
	return splitKeyValueLines
}

func splitKeyValueLines(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	pairs := array.NewRecordBuilder(memory.DefaultAllocator, ToArrowSchema(KeyValueLineColumns()))
	defer pairs.Release()
	if err := out.WriteRecords(pairs.NewRecordBatch()); err != nil { // an empty batch carries the schema
		return err
	}

	keys := pairs.Field(0).(*array.BinaryBuilder)
	rests := pairs.Field(1).(*array.BinaryBuilder)
	buffer := make([]byte, chunkBytes)
	dialect := &textreader.Dialect{MaxRecordBytes: in.MaxRecordBytes}
	for _, part := range in.Parts {
		if part.OpenText == nil {
			return processor.Fatal("the plan gives records to a step that needs lines")
		}
		for block, err := range ReadTextBlocks(ctx, part, dialect, func() []byte { return buffer }) {
			if err != nil {
				return err
			}

			for line := range bytes.Lines(block.Text) {
				if !bytes.HasSuffix(line, newline) {
					line = append(bytes.Clone(line), '\n')
				}
				end := bytes.IndexByte(line, '\t')
				if end < 0 {
					end = len(line) - 1
				}
				keys.Append(line[:end])
				rests.Append(line[end:])
			}

			a.ReportRead(int64(keys.Len()), int64(len(block.Text)))
			if err := out.WriteRecords(pairs.NewRecordBatch()); err != nil {
				return err
			}
		}
	}
	return nil
}

func joinKeyValueLines(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	var lines []byte
	for batch, err := range ReadInputRecords(ctx, a, in) {
		if err != nil {
			return err
		}
		if batch.NumRows() == 0 {
			continue
		}
		keys, rests, ok := keyValueColumns(batch)
		if !ok {
			return processor.Fatal("the plan gives the columns %s to a step that needs keys and values", formatFields(batch.Schema().Fields()))
		}

		lines = lines[:0]
		for i := range keys.Len() {
			lines = append(append(lines, keys.Value(i)...), rests.Value(i)...)
		}
		if _, err := out.Write(lines); err != nil {
			return err
		}
	}
	return nil
}

// binaryColumn is a column of bytes in any of Arrow's layouts.
type binaryColumn interface {
	Len() int
	Value(row int) []byte
}

func keyValueColumns(batch arrow.RecordBatch) (keys, rests binaryColumn, ok bool) {
	if batch.NumCols() != 2 {
		return nil, nil, false
	}
	keys, hasKeys := batch.Column(0).(binaryColumn)
	rests, hasRests := batch.Column(1).(binaryColumn)
	return keys, rests, hasKeys && hasRests
}
