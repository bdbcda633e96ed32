package source

import (
	"context"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// FindEmptyText returns those of the paths (see format.LeafPaths) at which a sample of an output's files has text, but
// no value. The files are Parquet or Arrow. Reading ends as soon as each path has shown a value.
func FindEmptyText(ctx context.Context, files []*workpb.Fragment, as pb.Format, paths []string, o Options) ([]string, error) {
	s := &emptyTextSearch{candidates: slices.Clone(paths), isStored: map[string]bool{}}
	count := min(len(files), maxSurveySampleFiles)
	for i := 0; i < count && len(s.candidates) > 0; i++ {
		f := files[i*(len(files)-1)/max(count-1, 1)]
		err := recoverDecoderPanic(new(false), func() error {
			if as == pb.Format_FORMAT_PARQUET {
				return s.readParquet(ctx, f, o)
			}
			return s.readArrow(ctx, f, o)
		})
		if err != nil {
			return nil, err
		}
	}
	return slices.DeleteFunc(s.candidates, func(path string) bool { return !s.isStored[path] }), nil
}

type emptyTextSearch struct {
	candidates []string        // the paths that have shown no value so far
	isStored   map[string]bool // the paths that a file with rows contains
}

func (s *emptyTextSearch) observe(path string, hasValue bool) {
	s.isStored[path] = true
	if hasValue {
		s.candidates = slices.DeleteFunc(s.candidates, func(candidate string) bool { return candidate == path })
	}
}

func (s *emptyTextSearch) readArrow(ctx context.Context, f *workpb.Fragment, o Options) error {
	rows, stream, err := openWithCodec(ctx, pb.Format_FORMAT_ARROW, f, o)
	if err != nil {
		return err
	}
	defer stream.Close()
	defer rows.Release()

	for ctx.Err() == nil && len(s.candidates) > 0 && rows.Next() {
		for i, column := range rows.RecordBatch().Columns() {
			format.VisitLeaves(rows.Schema().Field(i).Name, column, func(path string, values arrow.Array) {
				s.observe(path, values.NullN() < values.Len())
			})
		}
	}
	return rows.Err()
}

// readParquet reads the candidates' column chunks, because statistics are optional, and writers disagree on whether an
// empty list counts as a NULL.
func (s *emptyTextSearch) readParquet(ctx context.Context, f *workpb.Fragment, o Options) error {
	in, err := openIfUnchanged(ctx, f, o)
	if err != nil {
		return err
	}
	defer in.Close()
	pf, _, err := openParquet(newSectionReader(in, f.GetSizeBytes()))
	if err != nil {
		return err
	}
	reader, err := pqarrow.NewFileReader(pf, pqarrow.ArrowReadProperties{}, memory.DefaultAllocator)
	if err != nil {
		return err
	}
	schema, err := reader.Schema()
	if err != nil {
		return err
	}

	for leaf, field := range format.LeafPaths(schema) {
		for group := 0; group < pf.NumRowGroups() && slices.Contains(s.candidates, field.Name); group++ {
			chunk, err := pf.RowGroup(group).Column(leaf)
			if err != nil {
				return err
			}
			s.observe(field.Name, mayContainText(chunk))
		}
	}
	return nil
}

// mayContainText reports whether a column chunk has a value, or can't be read as text.
func mayContainText(chunk file.ColumnChunkReader) bool {
	text, ok := chunk.(*file.ByteArrayColumnChunkReader)
	if !ok {
		return true
	}

	const size = 1024
	values := make([]parquet.ByteArray, size)
	definitions := make([]int16, size)
	repetitions := make([]int16, size)
	for text.HasNext() {
		if _, count, err := text.ReadBatch(size, values, definitions, repetitions); count > 0 || err != nil {
			return true
		}
	}
	return false
}
