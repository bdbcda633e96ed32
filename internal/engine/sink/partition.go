package sink

import (
	"bytes"
	"context"
	"path/filepath"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file writes Hive-style partitions, in which a row with shop=7 and day=2024-01-31 is stored below the folder
// shop=7/day=2024-01-31/. The partition step expects rows that are sorted by the partition columns, so it keeps only
// one file open and begins the next when the values change. The second half of the file validates folders at commit.

// maxPartitions is the maximum number of files in a partitioned output.
const maxPartitions = 100_000

// PartitionColumnIndexes returns the index of each partition column among a result's columns. It fails if all columns
// are partition columns, because the files would then have no columns.
func PartitionColumnIndexes(columns, partitionBy []string) (indexes []int, err error) {
	for _, name := range partitionBy {
		at := slices.IndexFunc(columns, func(column string) bool { return sqlname.Equal(column, name) })
		if at < 0 {
			return nil, processor.Fatal("the result has no column %q for the job's sink.files.partition_by; its columns are %.500s", name, strings.Join(columns, ", "))
		}
		indexes = append(indexes, at)
	}
	if len(indexes) >= len(columns) {
		return nil, processor.Fatal("the job's sink.files.partition_by names all columns of the result, so the files would have none: select another column")
	}
	return indexes, nil
}

// NewPartitionStep makes the step that writes one file for each value of the partition columns.
func NewPartitionStep(step *workpb.EncodeStep) processor.Step {
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		p := &partitionEncoder{step: step, options: format.OptionsForStep(step, a.EmitNote), out: out}
		for batch, err := range format.ReadInputRecords(ctx, a, in) {
			if err != nil {
				return err
			}
			if batch.NumRows() == 0 {
				continue
			}
			if err := p.writeBatch(ctx, batch); err != nil {
				return err
			}
		}
		return p.endFile()
	})
}

// partitionEncoder is the state of one attempt of a partition step.
type partitionEncoder struct {
	step          *workpb.EncodeStep
	options       format.EncoderOptions
	out           processor.Output
	currentFolder []byte         // the folder of the current file
	encoder       format.Encoder // nil before the first file
}

// writeBatch divides a record batch among files.
func (p *partitionEncoder) writeBatch(ctx context.Context, batch arrow.RecordBatch) error {
	write := func(folder []byte, stored arrow.RecordBatch, from, to int) error {
		rows := stored.NewSlice(int64(from), int64(to))
		defer rows.Release()
		return p.writeToFolder(ctx, folder, rows)
	}
	return forEachPartitionRange(batch, p.step.GetPartitionBy(), p.options, write)
}

// writeToFolder adds rows to the current file if that is in the given folder, and otherwise to a new file.
func (p *partitionEncoder) writeToFolder(ctx context.Context, folder []byte, rows arrow.RecordBatch) error {
	if p.encoder == nil || !bytes.Equal(folder, p.currentFolder) {
		if err := p.beginFile(ctx, folder, rows.Schema()); err != nil {
			return err
		}
	}
	return p.encoder.Write(rows)
}

// forEachPartitionRange calls visit for each range [from, to) of consecutive rows that belong in the same folder. The
// callback's argument stored is the batch as it should be written: without the partition columns, unless the existing
// files include them. Its argument folder ends in a slash, and is valid only during the call.
func forEachPartitionRange(
	batch arrow.RecordBatch,
	partitionBy []string,
	o format.EncoderOptions,
	visit func(folder []byte, stored arrow.RecordBatch, from, to int) error,
) error {
	batch, err := o.ConformPartitionColumns(batch)
	if err != nil {
		return err
	}
	defer batch.Release()

	names := format.UniqueColumnNames(batch.Schema())
	keys, err := PartitionColumnIndexes(names, partitionBy)
	if err != nil || batch.NumRows() == 0 {
		return err
	}
	dropped := slices.DeleteFunc(slices.Clone(keys[o.StoredPartitionColumns:]), func(k int) bool {
		return format.FindColumn(o.ExistingFiles.GetColumns(), names[k]) != nil
	})
	stored := dropColumns(batch, dropped)
	formatCell := format.NewCellFormatter(batch)
	defer stored.Release()

	var current, folder, value []byte
	from := 0
	for row := range int(batch.NumRows()) {
		folder = folder[:0]
		for _, k := range keys {
			var null bool
			value, null = formatCell(value[:0], row, k)
			folder = append(format.AppendPartitionFolder(folder, names[k], value, null), '/')
		}
		if bytes.Equal(folder, current) {
			continue
		}
		if err := checkFolderNameLength(folder); err != nil {
			return err
		}
		if row > 0 {
			if err := visit(current, stored, from, row); err != nil {
				return err
			}
		}
		current, folder = folder, current
		from = row
	}
	return visit(current, stored, from, int(batch.NumRows()))
}

// dropColumns returns a copy of batch that omits the columns whose indexes are in dropped. The types of these columns
// are recorded in the schema's metadata. The caller must release the result.
func dropColumns(batch arrow.RecordBatch, dropped []int) arrow.RecordBatch {
	var fields, folders []arrow.Field
	var columns []arrow.Array
	for i, column := range batch.Columns() {
		if slices.Contains(dropped, i) {
			folders = append(folders, batch.Schema().Field(i))
		} else {
			fields = append(fields, batch.Schema().Field(i))
			columns = append(columns, column)
		}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, format.PartitionTypeMetadata(folders)), columns, batch.NumRows())
}

// checkFolderNameLength fails if any element of a partition folder's path is too long for a file system.
func checkFolderNameLength(folder []byte) error {
	for name := range bytes.SplitSeq(folder, []byte("/")) {
		if len(name) > maxFileNameBytes {
			return processor.Fatal("the folder %.60s… would have a name of %d bytes, and at most %d are possible: shorten the values of "+
				"the partition columns, for example with left() or md5()", name, len(name), maxFileNameBytes)
		}
	}
	return nil
}

// beginFile ends the current file, and begins the file of another folder.
func (p *partitionEncoder) beginFile(ctx context.Context, folder []byte, schema *arrow.Schema) (err error) {
	if err := p.endFile(); err != nil {
		return err
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}

	// In a replay, the output is not a fileWriter, and the contents of all files go into one output.
	if files, ok := p.out.(*fileWriter); ok {
		if err := files.beginFile(filepath.Clean(string(folder))); err != nil {
			return err
		}
	}
	p.options.WarnIfPartitionBecomesText(string(folder))
	p.currentFolder = append(p.currentFolder[:0], folder...)
	p.encoder, err = format.NewEncoder(p.step.GetFormat(), p.out, schema, p.options)
	return err
}

func (p *partitionEncoder) endFile() error {
	if p.encoder == nil {
		return nil
	}
	return p.encoder.Close()
}

// isPartitionFolder reports whether this job's partition step could have produced the folder name. If the job has no
// partition columns, only "." qualifies. Pass anySpelling for an existing folder, whose name may format the values
// differently.
func (l *folderLayout) isPartitionFolder(folder string, anySpelling bool) bool {
	if len(l.partitionBy) == 0 {
		return folder == "."
	}
	return slices.EqualFunc(strings.Split(folder, "/"), l.partitionBy, func(name, wanted string) bool {
		column, escaped, hasValue := strings.Cut(name, "=")
		value, ok := format.UnescapePartitionValue(escaped)
		return hasValue && sqlname.Equal(column, wanted) &&
			(anySpelling || name == string(format.AppendPartitionFolder(nil, column, []byte(value), !ok)))
	})
}

// checkPartitionFolders checks that each numbered file is in a valid folder, and that there are not too many
// partitions.
func (l *folderLayout) checkPartitionFolders(files []*workpb.OutputFile) error {
	for _, file := range files {
		if l.namePattern == "" && !l.isPartitionFolder(filepath.Clean(file.GetName()), false) {
			return l.forgedCommitError(file.GetName())
		}
	}
	if len(l.partitionBy) > 0 && len(files) > maxPartitions {
		return l.tooManyPartitionsError()
	}
	return nil
}

// checkCaseCollisions fails if two partition folders, new or existing, differ only in case and the file system would
// merge them. The argument lowerCasePath is used to test whether the file system ignores case. It must be an existing
// path whose name has lower-case letters.
func (f *DiskFolder) checkCaseCollisions(lowerCasePath string, files []*workpb.OutputFile) error {
	if namesComeFromData := len(f.partitionBy) > 0 || f.hasFilePerRecord; !namesComeFromData {
		return nil
	}
	upperCasePath := filepath.Join(filepath.Dir(lowerCasePath), strings.ToUpper(filepath.Base(lowerCasePath)))
	if ignoresCase := f.exists(upperCasePath); !ignoresCase {
		return nil
	}

	spellings := map[string]string{}
	listed := map[string]bool{}
	for _, file := range files {
		for folder := file.GetName(); folder != "."; folder = filepath.Dir(folder) {
			if parent := filepath.Dir(folder); f.mode.sharesFolder() && !listed[parent] {
				listed[parent] = true
				f.addEntriesByLowerName(spellings, parent)
			}
			if other, seen := spellings[strings.ToLower(folder)]; seen && other != folder {
				return processor.Fatal("the file system of %s ignores case, so %s and %s would be one folder or file: apply lower() to the values "+
					"in their names", f.path, other, folder)
			}
			spellings[strings.ToLower(folder)] = folder
		}
	}
	return nil
}

// addEntriesByLowerName adds the path of each entry of the subfolder parent to spellings. The key is the path in lower
// case.
func (f *DiskFolder) addEntriesByLowerName(spellings map[string]string, parent string) {
	// Ignore the error: a folder that doesn't exist yet has no entries.
	entries, _ := f.fsys.ReadDir(filepath.Join(f.path, parent))
	for _, entry := range entries {
		name := filepath.Join(parent, entry.Name())
		spellings[strings.ToLower(name)] = name
	}
}

func (l *folderLayout) tooManyPartitionsError() error {
	if l.hasFilePerRecord {
		return processor.Fatal("one batch would make more than %d files in %s: set --batch N, and leave out a last query that sorts", maxPartitions, l.path)
	}
	if l.hasComputedPartitions {
		return processor.Fatal("the table's partitioning would make more than %d files in %s, which is the limit for one commit: append the input in several jobs", maxPartitions, l.path)
	}
	return processor.Fatal("the job's sink.files.partition_by would make more than %d files in %s: use columns with fewer values", maxPartitions, l.path)
}
