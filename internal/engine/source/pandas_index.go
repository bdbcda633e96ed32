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

// isMissingFrom reports whether an index, which may be nil, should be added to a file with the given columns and rows.
// The metadata survives if a table is filtered or partitioned, so pandas too ignores a range of another length.
func (x *rangeIndex) isMissingFrom(columns []*workpb.Column, rows int64) bool {
	if x == nil || columnIndex(columns, x.Name) >= 0 {
		return false
	}
	length := (x.Stop - x.Start) / x.Step
	if x.Start+length*x.Step != x.Stop {
		length++
	}
	return length == rows
}

// withRangeIndexColumn returns the shared FileSchema of file i, given the one for its stored columns.
func (s *sniffer) withRangeIndexColumn(i int, stored *FileSchema) *FileSchema {
	index := s.fileTraits[i].rangeIndex
	if !index.isMissingFrom(stored.Columns, s.fragments[i].GetRecords()) {
		return stored
	}
	extended := *stored
	extended.Columns = append(slices.Clip(stored.Columns), &workpb.Column{Name: index.Name, Type: "BIGINT", RangeIndex: true})
	shared, _ := s.schemaCache.LoadOrStore(fmt.Sprintf("%p %s", stored, index.Name), &extended)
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
	if x == nil || !x.isMissingFrom(toDuckDBColumns(b.Schema()), fileRows) {
		return b
	}
	values := array.NewInt64Builder(memory.DefaultAllocator)
	for row := range b.NumRows() {
		values.Append(x.Start + (first+row)*x.Step)
	}
	fields := append(b.Schema().Fields(), arrow.Field{Name: x.Name, Type: arrow.PrimitiveTypes.Int64, Nullable: true})
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), append(slices.Clip(b.Columns()), values.NewArray()), b.NumRows())
}
