//go:build cgo

package native

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// Table is a source of records that queries may scan several times, as in a self-join. Because a Stream can be read
// only once, each scan opens its own stream. All scans borrow the table's converters, which only Table.Close frees.
type Table struct {
	estimatedRows int64
	converters    []*columnConverter // set when the table is attached; shared by all scans

	lock              sync.Mutex
	openStream        func() (duckdb.Stream, error) // nil once the table is closed
	firstStream       *Stream                       // the stream for the first scan; it also provides the table's schema
	activeScans       map[*Stream]bool              // the running scans
	isFirstStreamUsed bool                          // the first scan has begun
	err               error
}

// NewTable implements duckdb.Driver.
func (driver) NewTable(rows int64, first duckdb.Stream, open func() (duckdb.Stream, error)) duckdb.Table {
	return &Table{estimatedRows: rows, firstStream: first.(*Stream), openStream: open, activeScans: map[*Stream]bool{}}
}

// AttachTable implements duckdb.DB.
func (d *DB) AttachTable(name string, table duckdb.Table) (err error) {
	t := table.(*Table)
	d.lock.Lock()
	defer d.lock.Unlock()
	if err := d.registerStreamFunction(); err != nil {
		return err
	}
	d.streamFunc.tablesByName[name] = t
	t.converters, err = newColumnConverters(d.conn, t.firstStream.schema)
	return err
}

// tableScan is one pass over a table.
type tableScan struct {
	*Stream
	table *Table
}

// startScan starts a new pass over the table, which has its own stream.
func (t *Table) startScan() (_ tableScan, err error) {
	t.lock.Lock()
	defer t.lock.Unlock()
	if t.openStream == nil {
		return tableScan{}, errors.New("the table is closed")
	}

	s := t.firstStream
	if t.isFirstStreamUsed {
		s, err = t.reopenStreamLocked()
	}
	if err != nil {
		t.err = cmp.Or(t.err, err)
		return tableScan{}, err
	}

	s.converters = t.converters
	t.activeScans[s] = true
	t.isFirstStreamUsed = true
	return tableScan{s, t}, nil
}

// reopenStreamLocked opens the stream for a later scan. Its columns must match those for which the converters were
// made.
func (t *Table) reopenStreamLocked() (*Stream, error) {
	opened, err := t.openStream()
	if err != nil {
		return nil, err
	}
	s := opened.(*Stream)
	if s.schema == nil || !slices.EqualFunc(s.schema.Fields(), t.firstStream.schema.Fields(), haveSameMemoryLayout) {
		s.Close()
		return nil, errors.New("the table's columns have changed between two scans")
	}
	return s, nil
}

// end stops the scan, unless Table.Close has already stopped it.
func (s tableScan) end() {
	s.table.lock.Lock()
	defer s.table.lock.Unlock()
	if s.table.activeScans[s.Stream] {
		s.table.stopScanLocked(s.Stream)
	}
}

func (t *Table) stopScanLocked(s *Stream) {
	delete(t.activeScans, s)
	s.converters = nil // they belong to the table, so the stream must not close them
	s.Close()
	if t.err == nil && !errors.Is(s.err, context.Canceled) {
		t.err = s.err
	}
}

// Close implements duckdb.Table.
func (t *Table) Close() error {
	t.lock.Lock()
	defer t.lock.Unlock()
	if t.openStream == nil {
		return t.err
	}

	for s := range t.activeScans {
		t.stopScanLocked(s)
	}
	t.firstStream.Close()
	for _, column := range t.converters {
		column.close()
	}
	t.openStream = nil
	t.firstStream = nil
	t.converters = nil
	return t.err
}
