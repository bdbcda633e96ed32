package tables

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
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const (
	// tailBytes is how many bytes are read from the end of a file in the first try to get its footer. Most footers
	// are shorter.
	tailBytes = 64 << 10
	// trailerBytes is the number of bytes after a Parquet file's footer. They hold the footer's length and the
	// magic bytes.
	trailerBytes = 8
)

// describeFiles returns the log entries for published files. It reads the statistics from the files' footers, so
// that the statistics don't have to pass through the coordinator. Reading the footers also proves that the files
// exist.
func (t *Table) describeFiles(ctx context.Context, columns []lake.Field, files []*workpb.OutputFile) ([]*lake.File, error) {
	folder, err := location.Abs(t.dataPath(t.planned.GetFolder()))
	if err != nil {
		return nil, err
	}
	data := t.data()
	described := make([]*lake.File, len(files))
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(bucket.Requests)
	for i, file := range files {
		calls.Go(func() error {
			footer, err := readFooter(ctx, data, file)
			if isAbsent(err) {
				return processor.InputMissing("the output file %s is gone from %s, or has changed: run the job again", file.GetName(), t.name)
			} else if err != nil {
				return err
			}
			// An Iceberg table needs no such check, because its columns keep their IDs when they change.
			if !t.isIceberg() && !isWrittenFor(footer, columns) {
				return processor.Fatal("another writer has changed the columns of the table %s, so it can't take the rows that wait in %s: "+
					"restore the columns, or start over with --overwrite", t.name, file.GetName())
			}
			described[i] = &lake.File{
				Path: location.Join(folder, file.GetName()), Size: file.GetBytes(), Rows: footer.GetNumRows(),
				Values: valuesOf(file.GetName()), Bounds: boundsOf(footer, columns),
			}
			return nil
		})
	}
	return described, calls.Wait()
}

// isWrittenFor reports whether every column of a file is among the table's columns. This may be false for a
// stream's last epoch, which can be older than the current plan.
func isWrittenFor(footer *metadata.FileMetaData, columns []lake.Field) bool {
	schema, err := pqarrow.FromParquet(footer.Schema, nil, footer.KeyValueMetadata())
	return err == nil && isPartOf(arrow.Field{Type: arrow.StructOf(schema.Fields()...)}, lake.Field{Type: "STRUCT", Children: columns})
}

// isPartOf reports whether a file's field matches a table's field. The table's field may have additional struct
// members.
func isPartOf(own arrow.Field, theirs lake.Field) bool {
	wanted := arrowField(theirs)
	if len(theirs.Children) == 0 || own.Type.ID() != wanted.Type.ID() {
		return format.FieldType(own) == format.FieldType(wanted)
	}
	for at, child := range format.ChildrenOf(own) {
		if theirs.Type == "STRUCT" {
			at = lake.IndexOf(theirs.Children, child.Name)
		}
		if at < 0 || !isPartOf(child, theirs.Children[at]) {
			return false
		}
	}
	return true
}

// readFooter returns a file's footer. The error matches fs.ErrNotExist if the file is not the one that was written.
func readFooter(ctx context.Context, data sink.TableFolder, file *workpb.OutputFile) (*metadata.FileMetaData, error) {
	for n := min(file.GetBytes(), tailBytes); trailerBytes <= n && n <= file.GetBytes(); {
		tail, err := data.Tail(ctx, file, n)
		if err != nil {
			return nil, err
		} else if int64(len(tail)) != n {
			break
		}
		needed := int64(binary.LittleEndian.Uint32(tail[n-trailerBytes:])) + trailerBytes
		if needed <= n {
			return metadata.NewFileMetaData(tail[n-needed:n-trailerBytes], nil)
		}
		n = needed
	}
	return nil, fs.ErrNotExist
}

// valuesOf returns the partition values that are encoded in a file's folder names.
func valuesOf(name string) map[string]*string {
	values := map[string]*string{}
	for column, escaped := range format.FolderValues(path.Dir(name)) {
		values[column] = nil
		if text, ok := format.FolderText(escaped); ok {
			values[column] = &text
		}
	}
	return values
}

// partitionOf returns a key for a file's partition. The key is the same for all spellings of the partition values.
func partitionOf(c *lake.Change, file *lake.File) (key string) {
	for _, name := range c.PartitionBy {
		switch text := file.Values[name]; {
		case text == nil:
			key += "NULL "
		case c.Columns[lake.IndexOf(c.Columns, name)].Type == "VARCHAR":
			key += fmt.Sprintf("%q ", *text)
		default:
			key += fmt.Sprint(format.FolderValue(*text, time.UTC), " ")
		}
	}
	return key
}
