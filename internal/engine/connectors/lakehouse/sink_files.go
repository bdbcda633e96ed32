package lakehouse

import (
	"context"
	"encoding/binary"
	"fmt"
	"io/fs"
	"path"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"
	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file describes a job's finished data files for the table's log. A file's row count and bounds come from its
// Parquet footer, and its partition values come from the names of its folders.

const (
	// initialFooterReadBytes is how many bytes are read from the end of a file in the first try to get its footer. Most
	// footers are shorter.
	initialFooterReadBytes = 64 << 10
	// parquetTrailerBytes is the number of bytes after a Parquet file's footer. They hold the footer's length and the
	// magic bytes.
	parquetTrailerBytes = 8
)

// readDataFileStats returns the log entries for published files. It reads the statistics from the files' footers, so
// that the statistics don't have to pass through the coordinator. Reading the footers also proves that the files
// exist.
func (t *TableSink) readDataFileStats(ctx context.Context, columns []lake.Field, files []*workpb.OutputFile) ([]*lake.DataFile, error) {
	folder, err := location.Abs(t.dataFolderPath(t.plannedTable.GetFolder()))
	if err != nil {
		return nil, err
	}

	data := t.dataFolder()
	dataFiles := make([]*lake.DataFile, len(files))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(bucket.DefaultConcurrency)
	for i, file := range files {
		group.Go(func() error {
			footer, err := readFooter(ctx, data, file)
			if isMissingOrOutsideRoots(err) {
				return processor.InputMissing("the output file %s is gone from %s, or has changed: run the job again", file.GetName(), t.folderOrURL)
			} else if err != nil {
				return err
			}

			// An Iceberg table needs no such check, because its columns keep their IDs when they change.
			if !t.isIceberg() && !fileSchemaFitsTable(footer, columns) {
				return processor.Fatal("another writer has changed the columns of the table %s, so it can't take the rows that wait in %s: "+
					"restore the columns, or start over with --overwrite", t.folderOrURL, file.GetName())
			}

			dataFiles[i] = &lake.DataFile{
				Path: location.Join(folder, file.GetName()), SizeBytes: file.GetBytes(), RowCount: footer.GetNumRows(),
				PartitionValues: partitionValuesFromPath(file.GetName()), BoundsByColumn: boundsFromFooter(footer, columns),
			}
			return nil
		})
	}
	return dataFiles, group.Wait()
}

// fileSchemaFitsTable reports whether every column of a file is among the table's columns. This may be false for a
// stream's last epoch, which can be older than the current plan.
func fileSchemaFitsTable(footer *metadata.FileMetaData, columns []lake.Field) bool {
	schema, err := pqarrow.FromParquet(footer.Schema, nil, footer.KeyValueMetadata())
	return err == nil && isSubsetOfTableField(arrow.Field{Type: arrow.StructOf(schema.Fields()...)}, lake.Field{Type: "STRUCT", Children: columns})
}

// isSubsetOfTableField reports whether a file's field matches a table's field. The table's field may have additional
// struct members.
func isSubsetOfTableField(fileField arrow.Field, tableField lake.Field) bool {
	wanted := toArrowField(tableField)
	if len(tableField.Children) == 0 || fileField.Type.ID() != wanted.Type.ID() {
		return format.FieldSQLType(fileField) == format.FieldSQLType(wanted)
	}

	for at, child := range format.ChildFields(fileField) {
		if tableField.Type == "STRUCT" {
			at = lake.FieldIndex(tableField.Children, child.Name)
		}
		if at < 0 || !isSubsetOfTableField(child, tableField.Children[at]) {
			return false
		}
	}
	return true
}

// readFooter returns a file's footer. The error matches fs.ErrNotExist if the file is not the one that was written.
func readFooter(ctx context.Context, data sink.TableFolder, file *workpb.OutputFile) (*metadata.FileMetaData, error) {
	// Read a tail that probably contains the footer. If the trailer shows that it doesn't, read again with the exact
	// size.
	for n := min(file.GetBytes(), initialFooterReadBytes); parquetTrailerBytes <= n && n <= file.GetBytes(); {
		tail, err := data.ReadTail(ctx, file, n)
		if err != nil {
			return nil, err
		} else if int64(len(tail)) != n {
			break
		}

		needed := int64(binary.LittleEndian.Uint32(tail[n-parquetTrailerBytes:])) + parquetTrailerBytes
		if needed <= n {
			return metadata.NewFileMetaData(tail[n-needed:n-parquetTrailerBytes], nil)
		}
		n = needed
	}
	return nil, fs.ErrNotExist
}

// partitionValuesFromPath returns the partition values that are encoded in a file's folder names.
func partitionValuesFromPath(name string) map[string]*string {
	values := map[string]*string{}
	for column, escaped := range format.ParsePartitionFolders(path.Dir(name)) {
		values[column] = nil
		if text, ok := format.UnescapePartitionValue(escaped); ok {
			values[column] = &text
		}
	}
	return values
}

// partitionKey returns a key for a file's partition. The key is the same for all spellings of the partition values.
func partitionKey(c *lake.Change, file *lake.DataFile) (key string) {
	for _, name := range c.PartitionBy {
		switch text := file.PartitionValues[name]; {
		case text == nil:
			key += "NULL "
		case c.Columns[lake.FieldIndex(c.Columns, name)].Type == "VARCHAR":
			key += fmt.Sprintf("%q ", *text)
		default:
			key += fmt.Sprint(format.ParsePartitionValue(*text, time.UTC), " ")
		}
	}
	return key
}
