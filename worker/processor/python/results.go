package python

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
)

// results passes on the results of one batch.
type results interface {
	// add takes a frame of pickled results.
	add(pickles []byte) error
	// finish follows the last frame of a batch that succeeded.
	finish() error
	io.Closer
}

func (t *talk) newResults() results {
	switch {
	case len(t.columns) > 0:
		return newDeclared(t)
	case t.asJSON:
		return &jsonLines{out: t.out}
	}
	return &undeclared{talk: t}
}

// rows calls use with each result as a dict. A str is a row with the column line.
func (d *decoder) rows(pickles []byte, use func(*value) error) error {
	line := value{kind: kindDict, items: []value{{kind: kindStr, text: []byte("line")}, {}}}
	return d.each(pickles, func(v *value) error {
		if v.kind == kindDict {
			return use(v)
		}
		line.items[1] = *v
		return use(&line)
	})
}

// jsonLines writes each result as a line of JSON.
type jsonLines struct {
	decoder
	out   processor.Output
	lines []byte
}

func (j *jsonLines) add(pickles []byte) error {
	j.lines = j.lines[:0]
	err := j.rows(pickles, func(row *value) error {
		j.lines = append(row.appendJSON(j.lines), '\n')
		return nil
	})
	if err == nil {
		_, err = j.out.Write(j.lines)
	}
	return err
}

func (*jsonLines) finish() error { return nil }

// Close has nothing to free.
func (*jsonLines) Close() error { return nil }

// batcher builds record batches of one schema from rows.
type batcher struct {
	*fields
	builder *array.RecordBuilder
	out     processor.Output
}

func newBatcher(schema *arrow.Schema, anyCase bool, out processor.Output) *batcher {
	builder := array.NewRecordBuilder(memory.DefaultAllocator, schema)
	return &batcher{newFields(schema.Fields(), builder.Field, anyCase), builder, out}
}

// flush writes the rows since the last flush.
func (b *batcher) flush() error {
	batch := b.builder.NewRecordBatch()
	defer batch.Release()
	return b.out.WriteRecords(batch)
}

// declared writes results in the stage's columns. A result that doesn't fit is a bad record.
type declared struct {
	decoder
	*talk
	batcher *batcher
}

func newDeclared(t *talk) *declared {
	fields := make([]arrow.Field, len(t.columns))
	for i, c := range t.columns {
		fields[i], _ = declaredField(c.GetName(), c.GetType(), zoneOf(t.attempt))
	}
	return &declared{talk: t, batcher: newBatcher(arrow.NewSchema(fields, nil), true, t.out)}
}

func zoneOf(a *processor.Attempt) string { return cmp.Or(a.TimeZone, "UTC") }

func (d *declared) add(pickles []byte) error {
	err := d.rows(pickles, func(row *value) error {
		misfit := d.batcher.write(row, false)
		if misfit < 0 {
			d.batcher.write(row, true)
			return nil
		}
		column, shown := d.columns[misfit], format.Excerpt(d.batcher.values[misfit].appendJSON(nil), 100)
		reason := fmt.Sprintf("in a result of %s: %s is %s, and the stage's columns say %s", d.called, column.GetName(), shown, column.GetType())
		return d.attempt.Skip(format.NewBadRecord("", -1, row.appendJSON(nil), reason))
	})
	if err != nil {
		return err
	}
	return d.batcher.flush()
}

// finish writes an empty batch, so that the next step learns the columns in any case.
func (d *declared) finish() error { return d.batcher.flush() }

// Close has nothing to free.
func (*declared) Close() error { return nil }

// Converts reports whether a function's results get all these declared types. Values of rare
// types, such as UUID and ENUM, are left as text for DuckDB to cast.
func Converts(columns []*pb.Column) bool {
	for _, c := range columns {
		if _, converted := declaredField(c.GetName(), c.GetType(), "UTC"); !converted {
			return false
		}
	}
	return true
}

// convertedTypes are the declared types that are converted, beside DECIMAL and nested types.
const convertedTypes = ",BOOLEAN,TINYINT,SMALLINT,INTEGER,BIGINT,UTINYINT,USMALLINT,UINTEGER,UBIGINT,FLOAT,DOUBLE,VARCHAR,JSON,BLOB," +
	"DATE,TIME,TIMESTAMP,TIMESTAMP_S,TIMESTAMP_MS,TIMESTAMP_NS,TIMESTAMP WITH TIME ZONE,HUGEINT,"

// declaredField returns the field for one of DuckDB's types, with text in place of rare types.
func declaredField(name, typeName, zone string) (f arrow.Field, converted bool) {
	f, converted, typeName = arrow.Field{Name: name, Nullable: true}, true, strings.TrimSpace(typeName)
	inner := func(name, typeName string) arrow.Field {
		field, ok := declaredField(name, typeName, zone)
		converted = converted && ok
		return field
	}
	outer, list, _ := strings.Cut(strings.TrimSuffix(typeName, ")"), "(")
	parts, _ := reader.SplitTypes(list)
	switch open := strings.LastIndexByte(typeName, '['); {
	case open > 0 && strings.HasSuffix(typeName, "[]"):
		f.Type = arrow.ListOfField(inner("l", typeName[:open]))
	case open > 0 && strings.HasSuffix(typeName, "]"):
		n, _ := strconv.ParseInt(typeName[open+1:len(typeName)-1], 10, 32)
		f.Type = arrow.FixedSizeListOfField(int32(n), inner("", typeName[:open]))
	case outer == "STRUCT":
		fields := make([]arrow.Field, len(parts))
		for i, part := range parts {
			fields[i] = inner(reader.CutName(part))
		}
		f.Type = arrow.StructOf(fields...)
	case outer == "MAP" && len(parts) == 2:
		key := inner("key", parts[0])
		key.Nullable = false
		f.Type = arrow.MapOfFields(key, inner("value", parts[1]))
	case outer == "DECIMAL" || strings.Contains(convertedTypes, ","+typeName+","):
		f = scalarField(name, typeName, zone)
	default:
		return scalarField(name, "VARCHAR", zone), false
	}
	return f, converted
}

// shapeKey is the key of the schema's metadata that holds the shape of undeclared results.
const shapeKey = "millrace.shape"

// pickled is the metadata of a column of pickles. It carries values that are not reversible
// until their final type is known, so that the result doesn't depend on batch boundaries.
var pickled = arrow.NewMetadata([]string{"millrace.text"}, []string{"pickle"})

// undeclared holds a batch's results back until their types are known. It then writes them in
// one schema, with their shape for the step that unites all batches.
type undeclared struct {
	decoder
	*talk
	spool
	shape shape
}

func (u *undeclared) add(pickles []byte) error {
	err := u.rows(pickles, func(row *value) error {
		u.shape.observe(row, 0)
		return u.shape.checkColumns()
	})
	if err != nil {
		return err
	}
	return u.put(pickles, u.attempt.TempDir)
}

// checkColumns fails if rows have too many different keys.
func (s *shape) checkColumns() error {
	if !s.Opaque {
		return nil
	}
	return processor.Fatal("a Python function returned more than %d different keys, and each is a column: "+
		"return such a dict as a value, as in {\"counts\": counts}", maxColumns)
}

func (u *undeclared) finish() error {
	if u.shape.Kinds == kindNone {
		return nil
	}
	fields := make([]arrow.Field, len(u.shape.Fields))
	for i, column := range u.shape.Fields {
		if fields[i] = column.arrowField(zoneOf(u.attempt)); !column.reversible() {
			fields[i].Type, fields[i].Metadata = arrow.BinaryTypes.Binary, pickled
		}
	}
	if len(fields) == 0 { // empty dicts need a column to be counted in
		fields = append(fields, scalarField("", "VARCHAR", ""))
	}
	text, err := json.Marshal(&u.shape)
	if err != nil {
		return err
	}
	b := newBatcher(arrow.NewSchema(fields, new(arrow.NewMetadata([]string{shapeKey}, []string{string(text)}))), false, u.out)
	return u.replay(func(pickles []byte) error {
		err := u.rows(pickles, func(row *value) error {
			if misfit := b.write(row, true); misfit >= 0 {
				return unwritable{fmt.Errorf("%s is %.100s", fields[misfit].Name, b.values[misfit].appendJSON(nil))}
			}
			return nil
		})
		if err != nil {
			return err
		}
		return b.flush()
	})
}

// spoolBytes is how much a spool keeps in memory.
const spoolBytes = 16 << 20

// spool keeps frames: the first in memory, and the rest in a temporary file.
type spool struct {
	frames [][]byte
	bytes  int
	file   *os.File
	sizes  []int // of the frames in the file
}

func (s *spool) put(frame []byte, tempDir func() (string, error)) error {
	if s.bytes += len(frame); s.bytes <= spoolBytes {
		s.frames = append(s.frames, append([]byte(nil), frame...))
		return nil
	}
	if s.file == nil {
		folder, err := tempDir()
		if err != nil {
			return err
		}
		if s.file, err = os.CreateTemp(folder, "results"); err != nil {
			return err
		}
	}
	s.sizes = append(s.sizes, len(frame))
	_, err := s.file.Write(frame)
	return err
}

// replay calls use with each frame, in order.
func (s *spool) replay(use func(frame []byte) error) error {
	for _, frame := range s.frames {
		if err := use(frame); err != nil {
			return err
		}
	}
	at := int64(0)
	for _, size := range s.sizes {
		frame := make([]byte, size)
		if _, err := s.file.ReadAt(frame, at); err != nil {
			return err
		}
		if err := use(frame); err != nil {
			return err
		}
		at += int64(size)
	}
	return nil
}

// Close removes the file.
func (s *spool) Close() error {
	if s.file == nil {
		return nil
	}
	s.file.Close()
	return os.Remove(s.file.Name())
}
