package source

import (
	"encoding/json"
	"fmt"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If the values of an index are evenly spaced, as they often are after set_index("id"), pandas stores no column for it,
// but only its start and step in the file's metadata. This file restores such an index as the last column, which is
// where pandas stores other indexes. An index without a name is left out, because it usually just numbers the rows.
//
// The metadata survives if a frame is filtered or partitioned, and the range then doesn't say which value belongs to
// which row. Such an index is lost. It still becomes a column, so that the planner can refuse a job that reads it.

// pandasMetadataKey is the key of pandas' metadata in a Parquet or Arrow file.
const pandasMetadataKey = "pandas"

// rangeIndex is an index that exists only in pandas' metadata.
type rangeIndex struct {
	Name              string
	Start, Stop, Step int64
}

// parseRangeIndex returns the named range index that pandas' metadata declares, or nil. Only a frame with a single index
// can have one.
func parseRangeIndex(metadata string) *rangeIndex {
	var frame struct {
		Indexes []rangeIndex `json:"index_columns"` // any other index is a column's name, which fails to decode
	}
	if json.Unmarshal([]byte(metadata), &frame) != nil || len(frame.Indexes) != 1 {
		return nil
	}
	if index := &frame.Indexes[0]; index.Name != "" && index.Step != 0 {
		return index
	}
	return nil
}

// isMissingFrom reports whether a file with the given columns lacks the index, which may be nil.
func (x *rangeIndex) isMissingFrom(columns []*workpb.Column) bool {
	return x != nil && columnIndex(columns, x.Name) < 0
}

// hasLength reports whether the range has exactly one value for each of a file's rows.
func (x *rangeIndex) hasLength(rows int64) bool {
	length := (x.Stop - x.Start) / x.Step
	if x.Start+length*x.Step != x.Stop {
		length++
	}
	return length == rows
}

// withRangeIndexColumn returns the shared FileSchema of file i, given the one for its stored columns.
func (s *sniffer) withRangeIndexColumn(i int, stored *FileSchema) *FileSchema {
	index := s.fileTraits[i].rangeIndex
	rows := s.fragments[i].GetRecords()
	if !index.isMissingFrom(stored.Columns) || rows == 0 && !index.hasLength(0) {
		return stored
	}

	extended := *stored
	if !index.hasLength(rows) {
		extended.LostIndexColumn = index.Name
	}
	extended.Columns = append(slices.Clip(stored.Columns), &workpb.Column{Name: index.Name, Type: "BIGINT", RangeIndex: true})
	shared, _ := s.schemaCache.LoadOrStore(fmt.Sprintf("%p %t %s", stored, index.hasLength(rows), index.Name), &extended)
	return shared.(*FileSchema)
}

// countRowsForRangeIndex sets the number of records of an Arrow stream, if it is needed to check a range index.
func countRowsForRangeIndex(f *workpb.Fragment, rows array.RecordReader) error {
	if rangeIndexInSchema(rows.Schema()) == nil {
		return nil
	}
	f.Records = 0
	for rows.Next() {
		f.Records += rows.RecordBatch().NumRows()
	}
	return rows.Err()
}

func rangeIndexInSchema(schema *arrow.Schema) *rangeIndex {
	metadata, _ := schema.Metadata().GetValue(pandasMetadataKey)
	return parseRangeIndex(metadata)
}

// addTo returns a batch with the index as a column, if the batch's file lacks it. The index may be nil. The batch begins
// at the row first, in a file of fileRows rows.
func (x *rangeIndex) addTo(b arrow.RecordBatch, first, fileRows int64) arrow.RecordBatch {
	if x == nil || !x.hasLength(fileRows) || !x.isMissingFrom(toDuckDBColumns(b.Schema())) {
		return b
	}
	values := array.NewInt64Builder(memory.DefaultAllocator)
	for row := range b.NumRows() {
		values.Append(x.Start + (first+row)*x.Step)
	}
	fields := append(b.Schema().Fields(), arrow.Field{Name: x.Name, Type: arrow.PrimitiveTypes.Int64, Nullable: true})
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), append(slices.Clip(b.Columns()), values.NewArray()), b.NumRows())
}
