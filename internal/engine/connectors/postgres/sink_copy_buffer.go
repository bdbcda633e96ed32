package postgres

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
)

// copyBuffer buffers rows of one schema, and sends them to the database with COPY. Both finite jobs and streams use it
// for all their rows.
//
// It uses COPY's text format, in which no value can look like the end marker `\.`. The CSV format can't escape
// that marker, and the binary format needs the table's exact types.
type copyBuffer struct {
	columnMapping
	session           *sinkSession
	notifyUser        func(*pb.Note)      // may be nil
	lossyCastCheckers []*lossyCastChecker // one per column; nil for a column that never changes a value
	encodedRows       []byte
	rowStartOffsets   []int // row i is encodedRows[rowStartOffsets[i]:rowStartOffsets[i+1]]
}

// newCopyBuffer returns an empty buffer for rows with the given schema. The argument table lists the columns of the
// destination table.
func (s *sinkSession) newCopyBuffer(schema *arrow.Schema, table []column, note func(*pb.Note)) (*copyBuffer, error) {
	mapping, err := s.mapResultColumns(columnsFromSchema(schema), table)
	if err != nil {
		return nil, err
	}
	buffer := &copyBuffer{columnMapping: mapping, session: s, notifyUser: note, rowStartOffsets: []int{0}}
	for i, c := range mapping.targetColumns {
		buffer.lossyCastCheckers = append(buffer.lossyCastCheckers,
			newLossyCastChecker(schema.Field(i), c, slices.Contains(mapping.keyColumns, c)))
	}
	return buffer, nil
}

// newRowAppender returns a function that appends one row of the batch to the buffer. The function writes its argument
// leading, the text of any extra columns, before the row's own values.
func (b *copyBuffer) newRowAppender(batch arrow.RecordBatch) func(leading []byte, row int) {
	encoders := make([]valueEncoder, batch.NumCols())
	for i, c := range b.targetColumns {
		encoders[i] = b.newValueEncoder(batch.Schema().Field(i), batch.Column(i), c)
	}
	b.nullifyNonKeysInDeletes(encoders)

	var value []byte
	return func(leading []byte, row int) {
		b.encodedRows = append(b.encodedRows, leading...)
		for i, encode := range encoders {
			if i > 0 {
				b.encodedRows = append(b.encodedRows, '\t')
			}
			var null bool
			if value, null = encode(value[:0], row); null {
				b.encodedRows = append(b.encodedRows, `\N`...)
			} else {
				b.encodedRows = appendCopyEscaped(b.encodedRows, value)
			}
			if c := b.lossyCastCheckers[i]; c != nil {
				c.appendValue(value, null)
			}
		}
		b.encodedRows = append(b.encodedRows, '\n')
		b.rowStartOffsets = append(b.rowStartOffsets, len(b.encodedRows))
	}
}

func (b *copyBuffer) rowCount() int { return len(b.rowStartOffsets) - 1 }

// clear empties the buffer.
func (b *copyBuffer) clear() {
	b.encodedRows = b.encodedRows[:0]
	b.rowStartOffsets = b.rowStartOffsets[:1]
	for _, c := range b.lossyCastCheckers {
		if c != nil {
			c.pendingValuesText = c.pendingValuesText[:0]
			c.rowStartOffsets = c.rowStartOffsets[:1]
		}
	}
}

// copyToTable adds the rows [from, to) to a table, and then checks whether any value was changed when it was stored.
// The caller begins a transaction, for its settings, and must not commit the rows after an error.
func (b *copyBuffer) copyToTable(ctx context.Context, table, leadingNames string, from, to int) error {
	statement := fmt.Sprintf("COPY %s (%s%s) FROM STDIN", table, leadingNames, joinQuotedNames(b.targetColumns))
	rows := b.encodedRows[b.rowStartOffsets[from]:b.rowStartOffsets[to]]
	if _, err := b.session.conn.PgConn().CopyFrom(ctx, bytes.NewReader(rows), statement); err != nil {
		return err
	}

	for _, c := range b.lossyCastCheckers {
		if c == nil {
			continue
		}
		if err := c.checkRows(ctx, b.session.conn, b.notifyUser, from, to); err != nil {
			return err
		}
	}
	return nil
}
