package postgres

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
)

// rows gathers rows of one schema, and copies them to the database. Both jobs and streams write all their rows
// with it.
//
// The rows are in COPY's text format, where no value can look like the end marker `\.`. The CSV format can't
// escape that marker. The binary format needs the table's exact types.
type rows struct {
	destination
	session     *session
	note        func(*pb.Note) // may be nil
	conversions []*conversion  // one per column; nil if the column changes no value
	text        []byte
	offsets     []int // row i is text[offsets[i]:offsets[i+1]]
}

// newRows prepares for rows that go to a table with the given columns.
func (s *session) newRows(schema *arrow.Schema, table []column, note func(*pb.Note)) (*rows, error) {
	d, err := s.destinationOf(columnsOf(schema), table)
	if err != nil {
		return nil, err
	}
	r := &rows{destination: d, session: s, note: note, offsets: []int{0}}
	for i, c := range d.columns {
		r.conversions = append(r.conversions, conversionOf(schema.Field(i), c, slices.Contains(d.key, c)))
	}
	return r, nil
}

// adder returns a function that adds a row of a batch, after the text of any leading columns.
func (r *rows) adder(batch arrow.RecordBatch) func(leading []byte, row int) {
	encoders := make([]valueEncoder, batch.NumCols())
	for i, c := range r.columns {
		encoders[i] = r.encoderOf(batch.Schema().Field(i), batch.Column(i), c)
	}
	r.blankDeletes(encoders)
	var value []byte
	return func(leading []byte, row int) {
		r.text = append(r.text, leading...)
		for i, encode := range encoders {
			if i > 0 {
				r.text = append(r.text, '\t')
			}
			var null bool
			if value, null = encode(value[:0], row); null {
				r.text = append(r.text, `\N`...)
			} else {
				r.text = appendEscaped(r.text, value)
			}
			if c := r.conversions[i]; c != nil {
				c.add(value, null)
			}
		}
		r.text = append(r.text, '\n')
		r.offsets = append(r.offsets, len(r.text))
	}
}

func (r *rows) count() int { return len(r.offsets) - 1 }

// clear forgets the rows.
func (r *rows) clear() {
	r.text, r.offsets = r.text[:0], r.offsets[:1]
	for _, c := range r.conversions {
		if c != nil {
			c.values, c.offsets = c.values[:0], c.offsets[:1]
		}
	}
}

// copy adds the rows [from, to) to a table, and then looks for values that their columns have changed. After an
// error the caller must not commit the rows.
func (r *rows) copy(ctx context.Context, table, leadingNames string, from, to int) error {
	statement := fmt.Sprintf("COPY %s (%s%s) FROM STDIN", table, leadingNames, nameList(r.columns))
	_, err := r.session.conn.PgConn().CopyFrom(ctx, bytes.NewReader(r.text[r.offsets[from]:r.offsets[to]]), statement)
	for _, c := range r.conversions {
		if c != nil && err == nil {
			err = c.check(ctx, r.session.conn, r.note, from, to)
		}
	}
	return err
}
