package lakehouse

import (
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file translates a snapshot into the terms of a plan. Each data file becomes a fragment, which carries what a
// worker needs to read the file without the table's log: its partition values, and the location of its deleted rows.

// newSnapshotReadPlan returns a plan for reading a Delta or Iceberg table. The plan has the table's format and columns,
// and one fragment for each of the given files. It opens no file, so call source.FillLakeRowCounts for the fragments
// that the job will read. displayFolder is the table's folder, spelled as it should appear in the column "filename".
func newSnapshotReadPlan(s *lake.Snapshot, files []*lake.DataFile, displayFolder string) (*workpb.Plan, error) {
	plan := &workpb.Plan{
		Format:     pb.Format_FORMAT_PARQUET,
		LakeSchema: &workpb.LakeSchema{TableId: s.TableID, Fields: fieldsToReadProto(s.Columns)},
	}
	if name := findDuplicateFieldName(s.Columns); name != "" {
		return nil, source.InputErrorf("%s: has two fields named %q, and SQL ignores the case of names: rename one", displayFolder, name)
	}
	for _, f := range plan.GetLakeSchema().GetFields() {
		plan.Columns = append(plan.Columns, &workpb.Column{Name: f.GetName(), Type: source.LakeFieldSQLType(f)})
	}

	for _, file := range files {
		f := dataFileToFragment(s.Columns, file)
		f.Name = file.Path
		if rest, isInside := location.RelativePath(s.Folder, file.Path); isInside {
			f.Name = strings.TrimSuffix(displayFolder, "/") + "/" + rest
		}
		plan.Fragments = append(plan.Fragments, f)
	}
	return plan, nil
}

// findDuplicateFieldName returns a name that is shared by two columns, or by two members of one struct. It returns ""
// if there is no such name.
func findDuplicateFieldName(fields []lake.Field) string {
	seen := map[string]bool{}
	for _, f := range fields {
		if f.Name != "" && seen[sqlname.FoldCase(f.Name)] {
			return f.Name
		}
		seen[sqlname.FoldCase(f.Name)] = true
		if name := findDuplicateFieldName(f.Children); name != "" {
			return name
		}
	}
	return ""
}

func fieldsToReadProto(fields []lake.Field) (list []*workpb.LakeField) {
	for _, f := range fields {
		if f.Type == "TIMESTAMPTZ" {
			f.Type = textreader.TimestampTZ
		}
		list = append(list, &workpb.LakeField{
			Name:     f.Name,
			Type:     f.Type,
			Children: fieldsToReadProto(f.Children),
			Id:       f.ID,
			Stored:   f.PhysicalNames,
		})
	}
	return list
}

// dataFileToFragment returns a file's fragment. Its number of records is -1 unless the log gives it.
func dataFileToFragment(columns []lake.Field, file *lake.DataFile) *workpb.Fragment {
	f := &workpb.Fragment{
		Path:        file.Path,
		SizeBytes:   file.SizeBytes,
		Compression: pb.Compression_COMPRESSION_NONE,
		Lake:        &workpb.LakeFile{Rows: file.RowCount},
	}
	for i, c := range columns {
		if text, ok := file.PartitionValues[c.Name]; ok {
			f.Lake.Values = append(f.Lake.Values, &workpb.LakeValue{Column: uint32(i), Text: text})
		}
	}

	// The number of live rows is known only if a single deletion vector states how many rows it deletes. Several lists,
	// or a file of positional deletes, may name the same row twice.
	records := file.RowCount
	for i, d := range file.Deletes {
		f.Lake.Deletes = append(f.Lake.Deletes, &workpb.LakeDeletes{
			Kind: int32(d.Kind), Path: d.Path, Offset: d.Offset, Length: d.Length,
			Inline: d.InlineVector, Of: d.DataFilePath, Count: d.DeletedRowCount,
		})
		mayRepeatRows := i > 0 || d.Kind == lake.IcebergPositionDeletes
		records -= d.DeletedRowCount
		if d.DeletedRowCount < 0 || mayRepeatRows {
			records = -1
		}
	}
	source.SetRowCount(f, max(records, -1))
	return f
}
