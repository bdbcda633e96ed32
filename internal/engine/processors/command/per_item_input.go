package command

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file splits a batch's input into items, and passes each to perItemBatch.handleItem. An item is a whole file, a
// row of Arrow records, or a record of text. Its placeholder values are computed only on demand, because that may
// involve parsing JSON or downloading a file.

// inputItem is the record or the file for which the program is run once.
type inputItem struct {
	placeholderValues func() (placeholder.Values, error)
	// asBadRecord returns the item's text and its position in the input, for use in reports.
	asBadRecord func() *processor.BadRecord
	inputBytes  int64 // the item's size in the input, for progress
}

// processPart runs the program for each item of a part.
func (b *perItemBatch) processPart(ctx context.Context, part processor.Part) error {
	switch {
	case b.in.PreselectedItems != nil:
		return b.processPreselectedItems(ctx)
	case b.in.IsRecordPerFile:
		return b.processFileItem(ctx, part)
	case part.OpenText == nil:
		return b.processArrowInput(ctx)
	}
	return b.processTextPart(ctx, part)
}

// processFileItem runs the program for a part that is one whole file. Any local copy of the file is removed afterwards.
func (b *perItemBatch) processFileItem(ctx context.Context, part processor.Part) error {
	if err := b.parseCommandForColumns(nil); err != nil {
		return err
	}
	defer b.removeInputDir()
	release := func() {}
	defer func() {
		b.isBorrowedCopyEdited = nil
		release()
	}()
	return b.handleItem(ctx, inputItem{
		inputBytes:  part.EstimatedBytes,
		asBadRecord: func() *processor.BadRecord { return format.NewBadRecord(part.Name, 0, []byte(part.UserPath), "") },
		placeholderValues: func() (_ placeholder.Values, err error) {
			var path string
			if part.BorrowLocalCopy != nil {
				path, release, err = part.BorrowLocalCopy(ctx)
				b.isBorrowedCopyEdited = watchForEdit(path)
			} else {
				path, err = b.providePathToProgram(ctx, part)
			}
			if err == nil && b.inputDir != nil {
				b.inputCopy, err = backdateCopy(path)
			}
			dir := placeholder.RelativeDir(part.Name, b.in.DirPlaceholderBase)
			return placeholder.Values{WholeItem: []string{path}, IsFilePath: true, Dir: dir}, err
		},
	})
}

// providePathToProgram returns the path at which the program finds a file. It uses the user's own spelling of the path
// where that works.
func (b *perItemBatch) providePathToProgram(ctx context.Context, part processor.Part) (string, error) {
	if err := part.CheckUnchanged(); err != nil {
		return "", err
	}

	if part.Download != nil {
		if b.step.GetPrints() {
			return part.UserPath, nil
		}
		path, err := b.prepareInputCopyPath(part)
		if err != nil {
			return "", err
		}
		return path, part.Download(ctx, path)
	}
	if uploaded := b.in.FilesDir != ""; uploaded {
		return b.copyUploadedInput(part)
	}

	_, folder, err := b.resolveExecutableAndDir(b.attempt)
	absUserPath, _ := filepath.Abs(part.UserPath)
	runsInWorkerDir := folder == "" && b.isolator == nil
	if runsInWorkerDir && absUserPath == part.Name {
		return part.UserPath, err
	}
	return part.Name, err
}

// backdateCopy prepares a new copy of an input for checkInputCopyUntouched, and describes it. File times are coarse, so
// an edit right after the copy might otherwise leave the time unchanged.
func backdateCopy(path string) (fs.FileInfo, error) {
	if err := os.Chtimes(path, time.Time{}, time.Now().Add(-2*time.Second)); err != nil {
		return nil, err
	}
	return os.Lstat(path)
}

// watchForEdit returns a function that reports whether the file has changed since this call. Removing it is no edit.
func watchForEdit(path string) func() bool {
	before, _ := os.Lstat(path)
	return func() bool {
		after, _ := os.Lstat(path)
		return before != nil && after != nil && (after.Size() != before.Size() || !after.ModTime().Equal(before.ModTime()))
	}
}

// checkInputCopyUntouched fails an invocation that has edited the temporary copy of its input, or has written beside
// it, as sed -i and `sort {} >{.}.sorted` do. That work would be deleted with the copy. A host of `run --ssh` keeps the
// files that programs write, so there only an edit fails, because it never reaches the user's file.
func (b *perItemBatch) checkInputCopyUntouched() error {
	const keep = "write the result to standard output or to {out}"
	if b.isBorrowedCopyEdited != nil && b.isBorrowedCopyEdited() {
		return b.newInvocationError("edited this host's copy of its input, so your file stays as it was: " + keep +
			"; if you don't need the edited file, remove it in the command")
	}
	if b.inputCopy == nil {
		return nil
	}

	switch name := new(sandboxdir.WriteDetector).FindFile(b.inputDir, b.isDisposableInputEntry); name {
	case "":
		return nil
	case b.inputCopy.Name():
		return b.newInvocationError("edited its input, which is a temporary copy, so the change would be deleted: " + keep +
			"; if you don't need the edited file, remove it in the command")
	default:
		return b.newInvocationError(fmt.Sprintf("wrote %.100q beside the temporary copy of its input, where it would be deleted: %s; "+
			"if you don't need the file, remove it in the command", name, keep))
	}
}

// isDisposableInputEntry reports whether an entry of b.inputDir holds none of the program's work.
func (b *perItemBatch) isDisposableInputEntry(name string) bool {
	if name != b.inputCopy.Name() {
		return isToolsOwnFile(name, b.inputCopy.Name())
	}
	info, err := b.inputDir.Lstat(name)
	return err != nil || info.Size() == b.inputCopy.Size() && info.ModTime().Equal(b.inputCopy.ModTime())
}

// maxFileNameBytes is the maximum length of a file name in a file system. An object's name may be longer.
const maxFileNameBytes = 255

// prepareInputCopyPath creates a folder that the program can access in its sandbox, and returns the path in it to which
// the part's file should be copied. The path is safe to open only until the first invocation starts.
func (b *perItemBatch) prepareInputCopyPath(part processor.Part) (string, error) {
	folder, err := newProgramTempDir(b.attempt, "input-")
	if err != nil {
		return "", err
	}
	b.setInputDir(folder)
	name := location.Base(part.Name)
	if name == "." || name == ".." {
		name = "_" + name
	}
	return folder.Path(name[max(len(name)-maxFileNameBytes, 0):]), nil
}

// copyUploadedInput gives the program its own copy of an uploaded file, under the file's original name.
func (b *perItemBatch) copyUploadedInput(part processor.Part) (string, error) {
	cached, err := part.FetchLocalPath()
	if err != nil {
		return "", err
	}
	from, err := os.Open(cached)
	if err != nil {
		return "", err
	}
	defer from.Close()

	path, err := b.prepareInputCopyPath(part)
	if err != nil {
		return "", err
	}
	to, err := os.Create(path)
	if err != nil {
		return "", err
	}
	_, err = io.Copy(to, from)
	return to.Name(), errors.Join(err, to.Close())
}

// processArrowInput runs the program for each row of Arrow records.
func (b *perItemBatch) processArrowInput(ctx context.Context) error {
	for rows, err := range format.ReadPositionedBatches(ctx, b.attempt, b.in) {
		if err != nil {
			return err
		}
		if rows.NumRows() == 0 {
			continue
		}
		if err := b.processArrowRows(ctx, rows); err != nil {
			return err
		}
	}
	return nil
}

func (b *perItemBatch) processArrowRows(ctx context.Context, rows format.PositionedBatch) error {
	textOf := format.NewCellFormatter(rows.RecordBatch)
	if err := b.parseCommandForColumns(format.UniqueColumnNames(rows.Schema())); err != nil {
		return err
	}

	for row := 0; row < int(rows.NumRows()); row++ {
		values := make([]string, len(b.columnNames))
		for i := range values {
			if text, null := textOf(nil, row, i); !null {
				values[i] = string(text)
			}
		}
		err := b.handleItem(ctx, inputItem{
			asBadRecord:       func() *processor.BadRecord { return rows.ToBadRecord(row, "") },
			placeholderValues: func() (placeholder.Values, error) { return placeholder.Values{WholeItem: values, Columns: values}, nil },
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// processTextPart runs the program for each record of lines, CSV or JSON. It converts no value, so 007, 1.50 and
// bytes that are not UTF-8 reach the program as they are.
func (b *perItemBatch) processTextPart(ctx context.Context, part processor.Part) error {
	columns := b.in.Columns
	if b.in.Format == pb.Format_FORMAT_LINES {
		columns = format.LineColumns()[:1]
	}
	dialect, err := format.InputDialect(b.in)
	if err != nil {
		return err
	}
	if err := b.parseCommandForColumns(format.ColumnNames(columns)); err != nil {
		return err
	}

	fieldNames := part.CSVHeaderNames
	if fieldNames == nil {
		fieldNames = b.columnNames
	}

	buffer := copyBufferPool.Get().(*[]byte)
	defer copyBufferPool.Put(buffer)
	// left is the number of bytes not yet reported as read. It is an underestimate if the text is compressed.
	left := part.EstimatedBytes
	for block, err := range format.ReadTextBlocks(ctx, part, dialect, func() []byte { return *buffer }) {
		if err != nil {
			return err
		}
		for len(block.Text) > 0 {
			text := block.Text
			isMessage := len(block.Messages) > 0
			line, offset := block.PopRecord(dialect)
			record := text[:len(text)-len(block.Text)]
			isHeader, headerErr := dialect.CheckRepeatedHeader(record, fieldNames)
			if isHeader && headerErr == nil || isBlankOrComment(dialect, record, len(fieldNames), isMessage) {
				b.nextItemIndex++ // a skipped line still has a position
				continue
			}

			size := min(int64(len(record)), left)
			left -= size
			err := b.handleItem(ctx, inputItem{
				inputBytes:  size,
				asBadRecord: func() *processor.BadRecord { return format.NewBadRecord(part.Name, offset, record, "") },
				placeholderValues: func() (placeholder.Values, error) {
					if headerErr != nil {
						reason := format.FormatBadRecordReason(textreader.BadRecord{Record: line, Err: headerErr}, b.in.Format)
						return placeholder.Values{WholeItem: []string{string(line)}}, b.newCannotRunError(reason)
					}
					return b.parseTextValues(dialect, part, record, line)
				},
			})
			if err != nil {
				return err
			}
		}
	}
	b.attempt.ReportRead(0, left)
	return nil
}

// isBlankOrComment reports whether a line is no item. A blank line of text is none, because an empty value makes a
// command such as `rm -r out/{}` dangerous. However, a topic's message is a record whatever it contains, and so are
// spaces in a CSV file with one column.
func isBlankOrComment(d *textreader.Dialect, line []byte, fieldCount int, isMessage bool) bool {
	switch {
	case d.Format == textreader.Lines && isMessage:
		return false
	case d.Format != textreader.CSV:
		return len(bytes.TrimSpace(line)) == 0
	}
	return len(textreader.TrimLineEnd(line)) == 0 || fieldCount > 1 && d.IsBlankLine(line) || d.IsComment(line)
}

// parseTextValues returns the values of a record. The line argument is the record without its line ending.
func (b *perItemBatch) parseTextValues(d *textreader.Dialect, part processor.Part, record, line []byte) (v placeholder.Values, err error) {
	v.WholeItem = []string{string(line)}
	switch d.Format {
	case textreader.CSV:
		v.Columns, err = b.parseCSVValues(d, part.CSVHeaderNames, record)
		v.WholeItem = v.Columns
	case textreader.JSON:
		v.WholeItem[0] = strings.TrimSpace(v.WholeItem[0])
		v.Columns, err = b.parseJSONValues(record)
	default:
		v.Columns = v.WholeItem
	}
	if err != nil {
		return v, b.newCannotRunError(err)
	}
	return v, nil
}

// parseCSVValues parses a CSV record, and returns its value for each column in b.columnNames. The header argument lists
// the file's own columns if they differ from b.columnNames, and is nil otherwise.
func (b *perItemBatch) parseCSVValues(d *textreader.Dialect, header []string, record []byte) ([]string, error) {
	fields, err := d.SplitFields(record)
	if err != nil {
		return nil, err
	}
	actual := len(fields)
	expected := cmp.Or(len(header), len(b.columnNames))
	if actual < expected && !d.NullPadding || actual > expected && !d.Lenient {
		return nil, textreader.FieldCountError{Actual: actual, Expected: expected}
	}

	values := make([]string, len(b.columnNames))
	for i, name := range b.columnNames {
		at := i
		if header != nil {
			at = slices.IndexFunc(header, func(own string) bool { return sqlname.Equal(own, name) })
		}
		if at >= 0 && at < actual {
			values[i] = fields[at]
		}
	}
	return values, nil
}

// parseJSONValues returns the placeholder values for a JSON record. A string loses its quotes, null becomes empty, and
// other values keep their JSON text. Fields that aren't needed are left empty.
func (b *perItemBatch) parseJSONValues(record []byte) ([]string, error) {
	needsAll := b.step.GetOptions().GetTag() || b.step.GetNamesOutput() || b.attempt.SingleItem != nil
	var fields map[string]json.RawMessage
	values := make([]string, len(b.columnNames))
	for i, c := range b.in.Columns {
		isUsed := b.commandTemplate.UsesColumn(i) || b.commandTemplate.UsesFileName() ||
			b.columnNames.ReferencesColumn(b.extraTemplate, i)
		if !isUsed && !needsAll {
			continue
		}

		raw := bytes.TrimSpace(record)
		if !c.GetWhole() {
			if fields == nil && json.Unmarshal(record, &fields) != nil {
				return nil, fmt.Errorf("{%s} needs a valid JSON object", c.GetName())
			}
			raw = fields[cmp.Or(c.GetMember(), c.GetName())]
		}
		if json.Unmarshal(raw, &values[i]) != nil {
			values[i] = string(raw)
		}
	}
	return values, nil
}
