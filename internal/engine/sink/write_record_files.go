package sink

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// NewFilePerRecordStep returns the step that writes each record's bytes to a separate file. If two records get the same
// file name, the commit fails.
func NewFilePerRecordStep(job *workpb.JobContext) processor.Step {
	files := recordFileWriter{namePattern: jobspec.OutputNamePattern(job.GetSpec())}
	if job.GetPlan().GetFormat() == pb.Format_FORMAT_FILES {
		files.inputFolder = commonSourceFolder(job.GetSpec().GetSource().GetFiles())
	}
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		for batch, err := range format.ReadInputRecords(ctx, a, in) {
			if err != nil {
				return err
			}
			if batch.NumRows() == 0 {
				continue
			}
			if err := files.writeBatch(ctx, batch, out); err != nil {
				return err
			}
		}
		return nil
	})
}

// recordFileWriter names and writes the files of a job whose output format is "files". One column of each record is the
// file's content, and the name pattern is expanded with the others. For example, {label}/{stem}.png uses the column
// label, and takes {stem} from the column path.
type recordFileWriter struct {
	namePattern string
	inputFolder string // the result of commonSourceFolder; empty unless the input's records are files
}

// commonSourceFolder returns the folder that contains all of a source's paths, written in the same form as in the
// "path" column. If the source is a single file, it returns the file's path.
func commonSourceFolder(paths []string) string {
	var starts []string
	for _, path := range paths {
		path = location.Clean(location.WithoutQuery(path))
		for strings.ContainsAny(path, "*?[{") && path != location.Dir(path) { // drop the elements with wildcards
			path = location.Dir(path)
		}
		starts = append(starts, path)
	}
	return CommonFolder(slices.Values(starts))
}

// dirPlaceholderValue returns the value of the placeholder {dir} for a record's path. If the path is that of an input
// file, the value is relative to the input folder.
func (r recordFileWriter) dirPlaceholderValue(path string) string {
	dir := location.Dir(path)
	if r.inputFolder == "" {
		return dir
	}
	if rest, ok := location.RelativePath(r.inputFolder, dir); ok {
		return cmp.Or(rest, ".")
	}
	if dir == location.Dir(r.inputFolder) { // the source is a single file
		return "."
	}
	return dir
}

// writeBatch writes one file for each row.
func (r recordFileWriter) writeBatch(ctx context.Context, batch arrow.RecordBatch, out processor.Output) error {
	names := placeholder.ColumnNames(format.UniqueColumnNames(batch.Schema()))
	formatCell := format.NewCellFormatter(batch)
	content, err := contentColumn(batch, names)
	if err != nil {
		return err
	}

	// Hide all columns except the path, so that a column such as "name" can't override a part of the path.
	if r.namePattern == jobspec.DefaultRecordFilePattern {
		for i := range names {
			if names[i] != pathColumn {
				names[i] = ""
			}
		}
	}
	used, err := r.patternColumnIndexes(names)
	if err != nil {
		return err
	}

	for row := range int(batch.NumRows()) {
		values := make([]string, len(names))
		for _, column := range used {
			text, null := formatCell(nil, row, column)
			values[column] = string(text)
			if null || len(text) == 0 {
				return processor.Fatal("a file has no name, because its column %s is NULL or empty: filter such records out", names[column])
			}
		}
		name, err := r.fileName(names, values)
		if err != nil {
			return err
		}
		if err := writeRecordFile(out, name, content, row); err != nil {
			return err
		}
		if err := context.Cause(ctx); err != nil {
			return err
		}
	}
	return nil
}

const pathColumn = "path"

// patternColumnIndexes checks the pattern, and returns the indexes of the columns that it uses.
func (r recordFileWriter) patternColumnIndexes(names placeholder.ColumnNames) ([]int, error) {
	path := slices.Index(names, pathColumn)
	used := names.ReferencedColumns(r.namePattern, path)
	if slices.Contains(used, -1) {
		return nil, processor.Fatal("the result has no column path to name its files: add one, or name them after other columns, as in --output-name '{id}.png'")
	}
	return used, CheckNamePattern(r.namePattern, placeholder.ItemSchema{Columns: names, ItemsAreFiles: true})
}

// fileName returns the name of a record's file. It fails if the name is invalid.
func (r recordFileWriter) fileName(names placeholder.ColumnNames, columns []string) (string, error) {
	values := placeholder.Values{Columns: columns, IsFilePath: true}
	if at := slices.Index(names, pathColumn); at >= 0 {
		values.WholeItem = []string{location.WithoutQuery(columns[at])}
		values.Dir = r.dirPlaceholderValue(columns[at])
	}
	name := names.ExpandOutputName(r.namePattern, values)
	if location.IsURL(values.Dir) && strings.Contains(r.namePattern, "{dir}") || !filepath.IsLocal(name) {
		return "", processor.Fatal("the file %.300q %s: make the path relative, or keep only its end with --output-name '{stem}.{ext}'", name, outsideFolderReason)
	}
	return name, checkOutputName(name, "a record")
}

// contentColumn returns the column that holds the files' content. Exactly one column must either contain
// variable-length bytes or be named "content".
func contentColumn(batch arrow.RecordBatch, names []string) (arrow.Array, error) {
	var found []string
	for i, column := range batch.Columns() {
		_, hasByteValues := column.(arrowValues[[]byte])
		isBlob := hasByteValues && column.DataType().ID() != arrow.FIXED_SIZE_BINARY
		if isBlob || names[i] == source.ContentColumn {
			found = append(found, names[i])
		}
	}
	if len(found) != 1 {
		return nil, processor.Fatal("the output format files needs exactly one column that is binary or is named content, but the result has %d among %.500s: select one",
			len(found), strings.Join(names, ", "))
	}
	return batch.Column(slices.Index(names, found[0])), nil
}

// arrowValues is implemented by Arrow's binary and string arrays.
type arrowValues[T any] interface{ Value(int) T }

// writeRecordFile writes one row of the content column as a file with the given name.
func writeRecordFile(out processor.Output, name string, content arrow.Array, row int) (err error) {
	if content.IsNull(row) || content.DataType().ID() == arrow.NULL {
		return processor.Fatal("the content of the file %s is NULL: filter such records out", name)
	}
	var data []byte
	switch column := content.(type) {
	case arrowValues[[]byte]:
		data = column.Value(row)
	case arrowValues[string]:
		data = []byte(column.Value(row))
	default:
		return processor.Fatal("the content of the file %s is %s: encode it as bytes or text", name, content.DataType())
	}

	// In a replay, the output is not a fileWriter, and the contents of all files go into one output.
	if files, ok := out.(*fileWriter); ok {
		if err := files.beginFile(name); err != nil {
			return err
		}
		if err := files.ensureFileOpen(data); err != nil { // Write wouldn't create an empty file
			return err
		}
	}
	_, err = out.Write(data)
	return err
}
