package state

import (
	"bytes"
	"encoding/binary"
	"math"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// appendTo writes the same bytes as the generic encoder. Nearly all facts have this type, and the
// generic encoder takes ten times as long, mostly to find the empty fields.
func (f *RangeDone) appendTo(b []byte) ([]byte, error) {
	w := fields{b: append(b, emptyMap), head: len(b)}
	w.number("At", int64(f.At))
	w.number("Kind", int64(f.Kind))

	r, outer := &f.Range, w.begin("Range")
	w.number("Job", int64(r.Job))
	w.number("Stage", int64(r.Stage))
	w.number("From", int64(r.From))
	w.number("To", int64(r.To))
	w.end(outer)

	w.output("Output", &f.Output)

	c, outer := &f.Counters, w.begin("Counters")
	w.number("RecordsIn", c.RecordsIn)
	w.number("BytesIn", c.BytesIn)
	w.number("RecordsOut", c.RecordsOut)
	w.number("BytesOut", c.BytesOut)
	w.number("RecordsSkipped", c.RecordsSkipped)
	w.other("Custom", c.Custom, len(c.Custom) == 0)
	w.end(outer)

	w.number("Elapsed", int64(f.Elapsed))
	w.other("Skips", f.Skips, len(f.Skips) == 0)
	w.output("Letters", &f.Letters)

	t, outer := &f.Time, w.begin("Time")
	w.number("Useful", int64(t.Useful))
	w.number("Retried", int64(t.Retried))
	w.number("Bisected", int64(t.Bisected))
	w.number("Raced", int64(t.Raced))
	w.number("Refused", int64(t.Refused))
	w.number("Idle", int64(t.Idle))
	w.end(outer)
	w.other("Plan", f.Plan, f.Plan == nil)
	w.other("Last", f.Last, !f.Last)
	return w.b, w.err
}

// fields writes the non-empty fields of structs, at most 15 per struct.
type fields struct {
	b    []byte
	head int // the offset of the current struct's field count
	err  error
}

// The first bytes of MessagePack values.
const (
	emptyMap    = 0x80 // plus the number of fields
	shortString = 0xa0 // plus the length, up to 31
	uint8Head   = 0xcc
	uint16Head  = 0xcd
	uint32Head  = 0xce
	uint64Head  = 0xcf
	int64Head   = 0xd3
)

func (w *fields) name(name string) {
	w.b[w.head]++
	w.b = append(append(w.b, shortString|byte(len(name))), name...)
}

// begin starts a nested struct. Pass its result to end.
func (w *fields) begin(name string) (outer [2]int) {
	outer = [2]int{w.head, len(w.b)}
	w.name(name)
	w.head, w.b = len(w.b), append(w.b, emptyMap)
	return outer
}

// end ends a nested struct, and removes it if it is empty.
func (w *fields) end(outer [2]int) {
	empty := w.b[w.head] == emptyMap
	w.head = outer[0]
	if empty {
		w.b = w.b[:outer[1]]
		w.b[w.head]--
	}
}

func (w *fields) other(name string, v any, empty bool) {
	if empty || w.err != nil {
		return
	}
	w.name(name)
	b := bytes.NewBuffer(w.b)
	w.err = encode(b, v)
	w.b = b.Bytes()
}

func (w *fields) output(name string, o *plan.Output) {
	outer := w.begin(name)
	w.number("Kind", int64(o.Kind))
	w.number("Bytes", o.Bytes)
	w.number("Records", o.Records)
	w.number("Count", o.Count)
	w.other("Object", o.Object, o.Object == "")
	w.number("Length", o.Length)
	w.other("Data", o.Data, len(o.Data) == 0)
	w.end(outer)
}

// number writes an integer. A positive one takes as few bytes as possible.
func (w *fields) number(name string, n int64) {
	if n == 0 {
		return
	}
	w.name(name)
	switch {
	case n < 0:
		w.b = binary.BigEndian.AppendUint64(append(w.b, int64Head), uint64(n))
	case n <= math.MaxInt8:
		w.b = append(w.b, byte(n))
	case n <= math.MaxUint8:
		w.b = append(w.b, uint8Head, byte(n))
	case n <= math.MaxUint16:
		w.b = binary.BigEndian.AppendUint16(append(w.b, uint16Head), uint16(n))
	case n <= math.MaxUint32:
		w.b = binary.BigEndian.AppendUint32(append(w.b, uint32Head), uint32(n))
	default:
		w.b = binary.BigEndian.AppendUint64(append(w.b, uint64Head), uint64(n))
	}
}
