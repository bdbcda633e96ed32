package source

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
)

// extents says how many positions each fragment has, and finds the columns of
// Parquet and Arrow files on the way.
func (s *sniffer) extents() error {
	for i, f := range s.fragments {
		f.Compression = s.traits[i].compression
		f.Whole = f.Whole || f.Compression != pb.Compression_COMPRESSION_NONE
	}
	if isText(s.result.Format) {
		for _, f := range s.fragments {
			f.Whole = f.Whole || encoded(s.source)
		}
		return nil
	}
	found := shapes{known: map[string]*Shape{}}
	err := eachOne(s.ctx, len(s.fragments), s.options.threads(), func(i int) error { return s.table(i, &found) })
	if err != nil {
		return err
	}
	s.result.Shapes = found.list()
	s.unite()
	return nil
}

// Shape is the columns that some of the files have.
type Shape struct {
	// Path is the first file that has them.
	Path string
	// Columns by name, with DuckDB's types.
	Columns []*pb.Column

	place int // the file's, in the source
}

// shapes are those of all files, by what tells them apart.
type shapes struct {
	lock  sync.Mutex
	known map[string]*Shape
}

// add notes a file's shape. Its columns are asked for where it is a new one.
func (s *shapes) add(key string, place int, path string, columns func() ([]*pb.Column, error)) (err error) {
	s.lock.Lock()
	defer s.lock.Unlock()
	shape := s.known[key]
	if shape == nil {
		shape = &Shape{place: place, Path: path}
		if shape.Columns, err = columns(); err != nil {
			return err
		}
		s.known[strings.Clone(key)] = shape
	}
	if place < shape.place {
		shape.place, shape.Path = place, path
	}
	return nil
}

// list is the shapes in the order of the files that have them.
func (s *shapes) list() []*Shape {
	var list []*Shape
	for _, shape := range s.known {
		list = append(list, shape)
	}
	slices.SortFunc(list, func(a, b *Shape) int { return cmp.Compare(a.place, b.place) })
	return list
}

// unite makes the source's columns of those of its files, matched by name. The planner finds a
// common type for a column whose types differ.
func (s *sniffer) unite() {
	if len(s.result.Shapes) == 0 {
		return
	}
	columns := slices.Clone(s.result.Shapes[0].Columns)
	for _, other := range s.result.Shapes[1:] {
		for _, c := range other.Columns {
			switch at := columnAt(columns, c.GetName()); {
			case at < 0:
				columns = append(columns, c)
			case columns[at].GetType() == nullType:
				columns[at] = &pb.Column{Name: columns[at].GetName(), Type: c.GetType()}
			}
		}
	}
	s.result.Columns = columns
	s.result.Mixed = slices.ContainsFunc(s.result.Shapes, func(shape *Shape) bool { return !shape.has(columns) })
	if note := s.difference(); note != "" && !s.source.GetUnionByName() {
		s.result.Notes = append(s.result.Notes, api.UniteNotePrefix+note)
	}
}

// difference describes the first difference between the files' columns; "" if there is none.
func (s *sniffer) difference() string {
	first := s.result.Shapes[0]
	for _, other := range s.result.Shapes[1:] {
		for _, pair := range [][2]*Shape{{first, other}, {other, first}} {
			a, b := pair[0], pair[1]
			for _, c := range a.Columns {
				at := columnAt(b.Columns, c.GetName())
				if at < 0 {
					return fmt.Sprintf("%s has the column %q, which is NULL for %s", a.Path, c.GetName(), b.Path)
				}
				if theirs := b.Columns[at].GetType(); theirs != c.GetType() && theirs != nullType && c.GetType() != nullType {
					return fmt.Sprintf("the column %q is %s in %s, and %s in %s", c.GetName(), c.GetType(), a.Path, theirs, b.Path)
				}
			}
		}
	}
	return ""
}

// has says that files of the shape have all of the columns, in their types.
func (s *Shape) has(columns []*pb.Column) bool {
	for _, c := range columns {
		if at := columnAt(s.Columns, c.GetName()); at < 0 || s.Columns[at].GetType() != c.GetType() {
			return false
		}
	}
	return true
}

// nullType is the type of a column that has no values: another file's type
// tells more.
const nullType = `"NULL"`

// columnAt is where a column of a name is, in whatever case; -1 for nowhere.
func columnAt(columns []*pb.Column, name string) int {
	return slices.IndexFunc(columns, func(c *pb.Column) bool { return strings.EqualFold(c.GetName(), name) })
}

// table looks at one Parquet or Arrow file.
func (s *sniffer) table(i int, found *shapes) error {
	f := s.fragments[i]
	if f.GetSizeBytes() == 0 {
		return &Problem{Kind: Malformed, Path: f.GetPath(), Text: "is empty, so it is not a valid " + FormatName(s.result.Format) + " file"}
	}
	in, err := openChecked(f, s.options)
	if err != nil {
		return err
	}
	defer in.Close()
	never := false
	err = protect(&never, func() error {
		if s.result.Format == pb.Format_FORMAT_PARQUET {
			return parquetTable(in, f, i, found)
		}
		schema, err := s.arrowTable(in, i)
		if err != nil {
			return err
		}
		columns := columnsOf(schema)
		return found.add(fmt.Sprint(columns), i, f.GetPath(), func() ([]*pb.Column, error) { return columns, nil })
	})
	if err != nil {
		return &Problem{Kind: Malformed, Path: f.GetPath(), Text: "can't be read as " + FormatName(s.result.Format), Err: err}
	}
	return nil
}

func parquetTable(in File, f *pb.Fragment, i int, found *shapes) error {
	pf, err := openParquet(in, f)
	if err != nil {
		return err
	}
	rows(f, pf.NumRows())
	f.Whole = pf.MetaData().Schema.Root().FieldIndexByName("file_row_number") >= 0 // DuckDB's name for what cuts are made by
	return found.add(pf.MetaData().Schema.String(), i, f.GetPath(), func() ([]*pb.Column, error) {
		fr, err := pqarrow.NewFileReader(pf, pqarrow.ArrowReadProperties{}, memory.DefaultAllocator)
		if err != nil {
			return nil, err
		}
		schema, err := fr.Schema()
		if err != nil {
			return nil, err
		}
		return columnsOf(schema), nil
	})
}

// rows makes a fragment one of n rows.
func rows(f *pb.Fragment, n int64) {
	f.Unit, f.Extent, f.Records = pb.Unit_UNIT_ROWS, max(n, 1), n
}

// arrowTable gives a file cuts where its record batches meet; a stream has none.
func (s *sniffer) arrowTable(in File, i int) (*arrow.Schema, error) {
	f := s.fragments[i]
	if s.traits[i].stream || f.GetCompression() != pb.Compression_COMPRESSION_NONE {
		f.Whole = true
		r, in, err := openArrow(f, s.options)
		if err != nil {
			return nil, err
		}
		defer in.Close()
		return r.Schema(), nil
	}
	fr, err := format.ReadArrowFile(section(in, f.GetSizeBytes()))
	if err != nil {
		return nil, err
	}
	defer fr.Close()
	counts, err := arrowCounts(in, f.GetSizeBytes(), fr.NumRecords())
	if err != nil {
		return nil, err
	}
	at := int64(0)
	f.Cuts = nil
	for _, n := range counts {
		if at > 0 && n > 0 {
			f.Cuts = append(f.Cuts, at)
		}
		at += n
	}
	rows(f, at)
	f.Whole = len(f.Cuts) == 0
	return fr.Schema(), nil
}

// columnsOf are the columns of a schema, named as DuckDB names them.
func columnsOf(schema *arrow.Schema) []*pb.Column {
	columns := make([]*pb.Column, schema.NumFields())
	for i, name := range format.Distinct(schema) {
		columns[i] = &pb.Column{Name: name, Type: format.TypeName(schema.Field(i).Type)}
	}
	return columns
}
