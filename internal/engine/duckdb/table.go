//go:build cgo

package duckdb

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
)

// Table is a source of records that queries may scan several times. Each scan reads its own stream.
type Table struct {
	rows    int64
	columns []*column // set when the table is attached; shared by all scans

	lock    sync.Mutex
	open    func() (*Stream, error) // nil once the table is closed
	first   *Stream                 // the stream for the first scan; it also provides the table's schema
	scans   map[*Stream]bool        // the running scans
	scanned bool                    // the first scan has begun
	err     error
}

// NewTable returns a table with approximately the given number of rows. The first scan of the table reads the
// given stream, which must have a schema. Each later scan calls the given function to get a new stream.
func NewTable(rows int64, first *Stream, open func() (*Stream, error)) *Table {
	return &Table{rows: rows, first: first, open: open, scans: map[*Stream]bool{}}
}

// AttachTable makes a table available to queries under a name. Queries read it with the SQL from [TableCall]. If
// the name belonged to another table before, queries that were prepared for that table fail.
func (d *DB) AttachTable(name string, t *Table) (err error) {
	d.lock.Lock()
	defer d.lock.Unlock()
	if err := d.registerStreams(); err != nil {
		return err
	}
	d.streams.tables[name] = t
	t.columns, err = newColumns(d.conn, t.first.schema)
	return err
}

// scan is one pass over a table.
type scan struct {
	*Stream
	table *Table
}

// scan starts a new pass over the table, which has its own stream.
func (t *Table) scan() (_ scan, err error) {
	t.lock.Lock()
	defer t.lock.Unlock()
	if t.open == nil {
		return scan{}, errors.New("the table is closed")
	}
	s := t.first
	if t.scanned {
		if s, err = t.open(); err == nil && (s.schema == nil || !slices.EqualFunc(s.schema.Fields(), t.first.schema.Fields(), sameLayout)) {
			s.Close()
			err = errors.New("the table's columns have changed between two scans")
		}
	}
	if err != nil {
		t.err = cmp.Or(t.err, err)
		return scan{}, err
	}
	s.columns = t.columns
	t.scans[s] = true
	t.scanned = true
	return scan{s, t}, nil
}

// end stops the scan, unless Table.Close has already stopped it.
func (s scan) end() {
	s.table.lock.Lock()
	defer s.table.lock.Unlock()
	if s.table.scans[s.Stream] {
		s.table.stop(s.Stream)
	}
}

func (t *Table) stop(s *Stream) {
	delete(t.scans, s)
	s.columns = nil
	s.Close()
	if t.err == nil && !errors.Is(s.err, context.Canceled) {
		t.err = s.err
	}
}

// Close stops all scans, and returns the first error that occurred while reading their records. All queries over
// the table must have ended.
func (t *Table) Close() error {
	t.lock.Lock()
	defer t.lock.Unlock()
	if t.open == nil {
		return t.err
	}
	for s := range t.scans {
		t.stop(s)
	}
	t.first.Close()
	for _, column := range t.columns {
		column.close()
	}
	t.open = nil
	t.first = nil
	t.columns = nil
	return t.err
}
