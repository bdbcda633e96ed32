package command

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
)

// item is the record or the file for which the program is run once.
type item struct {
	values func() (placeholder.Values, error)
	// record returns the item's text and its position in the input, for use in reports.
	record func() *processor.BadRecord
	bytes  int64 // the item's size in the input, for progress
}

// runPart runs the program for each item of a part.
func (r *invocations) runPart(ctx context.Context, part processor.Part) error {
	switch {
	case r.in.Values != nil:
		return r.runValues(ctx)
	case r.in.Files:
		return r.runFile(ctx, part)
	case part.Open == nil:
		return r.runRows(ctx)
	}
	return r.runText(ctx, part)
}

func (r *invocations) runFile(ctx context.Context, part processor.Part) error {
	if err := r.setNames(nil); err != nil {
		return err
	}
	defer r.dropInput()
	release := func() {}
	defer func() { release() }()
	return r.take(ctx, item{
		bytes:  part.Bytes,
		record: func() *processor.BadRecord { return format.NewBadRecord(part.Name, 0, []byte(part.Given), "") },
		values: func() (_ placeholder.Values, err error) {
			var path string
			if part.Borrow != nil {
				path, release, err = part.Borrow(ctx)
			} else {
				path, err = r.pathOf(ctx, part)
			}
			return placeholder.Values{Whole: []string{path}, Paths: true, Dir: placeholder.DirOf(part.Name, r.in.DirFolder)}, err
		},
	})
}

// pathOf returns the path at which the program finds a file. It uses the user's own spelling of the path where
// that works.
func (r *invocations) pathOf(ctx context.Context, part processor.Part) (string, error) {
	if err := part.Check(); err != nil {
		return "", err
	}
	if part.Download != nil {
		if r.step.GetPrints() {
			return part.Given, nil
		}
		path, err := r.placeCopy(part)
		if err != nil {
			return "", err
		}
		return path, part.Download(ctx, path)
	}
	if uploaded := r.in.Folder != ""; uploaded {
		return r.copyUpload(part)
	}
	_, folder, err := r.locate(r.attempt)
	if given, _ := filepath.Abs(part.Given); given == part.Name && folder == "" && r.box == nil {
		return part.Given, err
	}
	return part.Name, err
}

// maxNameBytes is the maximum length of a file name in a file system. An object's name may be longer.
const maxNameBytes = 255

// placeCopy creates a folder that the program can access in its sandbox, and returns the path in it to which the
// part's file should be copied. The path is safe to open only until the first invocation starts.
func (r *invocations) placeCopy(part processor.Part) (string, error) {
	folder, err := newLentFolder(r.attempt, "input-")
	if err != nil {
		return "", err
	}
	r.setInput(folder)
	name := location.Base(part.Name)
	if name == "." || name == ".." {
		name = "_" + name
	}
	return folder.Path(name[max(len(name)-maxNameBytes, 0):]), nil
}

// copyUpload gives the program its own copy of an uploaded file, under the file's original name.
func (r *invocations) copyUpload(part processor.Part) (string, error) {
	cached, err := part.Path()
	if err != nil {
		return "", err
	}
	from, err := os.Open(cached)
	if err != nil {
		return "", err
	}
	defer from.Close()
	path, err := r.placeCopy(part)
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

// runRows runs the program for each row of Arrow records.
func (r *invocations) runRows(ctx context.Context) error {
	for rows, err := range format.PlacedRecords(ctx, r.attempt, r.in) {
		if err == nil && rows.NumRows() > 0 {
			err = r.runBatch(ctx, rows)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (r *invocations) runBatch(ctx context.Context, rows format.Rows) error {
	textOf := format.ValueTexts(rows.RecordBatch)
	err := r.setNames(format.Distinct(rows.Schema()))
	for row := 0; row < int(rows.NumRows()) && err == nil; row++ {
		values := make([]string, len(r.names))
		for i := range values {
			if text, null := textOf(nil, row, i); !null {
				values[i] = string(text)
			}
		}
		err = r.take(ctx, item{
			record: func() *processor.BadRecord { return rows.Bad(row, "") },
			values: func() (placeholder.Values, error) { return placeholder.Values{Whole: values, Columns: values}, nil },
		})
	}
	return err
}

// runText runs the program for each record of lines, CSV or JSON. It converts no value, so 007, 1.50 and
// bytes that are not UTF-8 reach the program as they are.
func (r *invocations) runText(ctx context.Context, part processor.Part) error {
	columns := r.in.Columns
	if r.in.Format == pb.Format_FORMAT_LINES {
		columns = format.LineColumns()[:1]
	}
	dialect, err := format.DialectOf(r.in)
	if err = cmp.Or(err, r.setNames(format.NamesOf(columns))); err != nil {
		return err
	}
	buffer := buffers.Get().(*[]byte)
	defer buffers.Put(buffer)
	// left is the number of bytes not yet reported as read. It is an underestimate if the text is compressed.
	left := part.Bytes
	for block, err := range format.Blocks(ctx, part, dialect, func() []byte { return *buffer }) {
		for len(block.Text) > 0 && err == nil {
			text := block.Text
			line, offset := block.Next(dialect)
			record := text[:len(text)-len(block.Text)]
			if isFiller(dialect, record) {
				r.index++ // a skipped line still has a position
				continue
			}
			size := min(int64(len(record)), left)
			left -= size
			err = r.take(ctx, item{
				bytes:  size,
				record: func() *processor.BadRecord { return format.NewBadRecord(part.Name, offset, record, "") },
				values: func() (placeholder.Values, error) { return r.textValues(dialect, part, record, line) },
			})
		}
		if err != nil {
			return err
		}
	}
	r.attempt.Read(0, left)
	return nil
}

// isFiller reports whether a line of CSV or JSON is empty or a comment.
func isFiller(d *reader.Dialect, line []byte) bool {
	if d.Format == reader.JSON {
		return len(bytes.TrimSpace(line)) == 0
	}
	return d.Format == reader.CSV && (len(reader.TrimLineEnd(line)) == 0 || d.IsComment(line))
}

// textValues returns the values of a record. The line argument is the record without its line ending.
func (r *invocations) textValues(d *reader.Dialect, part processor.Part, record, line []byte) (v placeholder.Values, err error) {
	v.Whole = []string{string(line)}
	switch d.Format {
	case reader.CSV:
		v.Columns, err = r.csvValues(d, part.Fields, record)
		v.Whole = v.Columns
	case reader.JSON:
		v.Whole[0] = strings.TrimSpace(v.Whole[0])
		v.Columns, err = r.jsonValues(record)
	default:
		v.Columns = v.Whole
	}
	if err != nil {
		return v, r.cantRun(err)
	}
	return v, nil
}

// csvValues parses a CSV record, and returns its value for each column in r.names. The header argument lists the
// file's own columns if they differ from r.names, and is nil otherwise.
func (r *invocations) csvValues(d *reader.Dialect, header []string, record []byte) ([]string, error) {
	fields, err := d.Fields(record)
	if err != nil {
		return nil, err
	}
	has := len(fields)
	wanted := cmp.Or(len(header), len(r.names))
	if has < wanted && !d.NullPadding || has > wanted && !d.Lenient {
		return nil, reader.FieldCount{Has: has, Wanted: wanted}
	}
	values := make([]string, len(r.names))
	for i, name := range r.names {
		at := i
		if header != nil {
			at = slices.IndexFunc(header, func(own string) bool { return sqlname.Equal(own, name) })
		}
		if at >= 0 && at < has {
			values[i] = fields[at]
		}
	}
	return values, nil
}

// jsonValues returns the placeholder values for a JSON record. A string loses its quotes, null becomes empty, and
// other values keep their JSON text. Fields that aren't needed are left empty.
func (r *invocations) jsonValues(record []byte) ([]string, error) {
	needsAll := r.step.GetOptions().GetTag() || r.step.GetNamesOutput() || r.attempt.Single != nil
	var fields map[string]json.RawMessage
	values := make([]string, len(r.names))
	for i, c := range r.in.Columns {
		if isUsed := r.command.Uses(i) || r.command.UsesFileName() || r.names.Uses(r.others, i); !isUsed && !needsAll {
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
