package output

import (
	"context"
	"errors"
	"io"
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
)

// file is a single output file that the client writes, as in `-o out.parquet`.
type file struct {
	path       string // as the user typed it
	draft      draft
	addition   *addition      // the same value as draft after Writer.Continue; otherwise nil
	compressor io.WriteCloser // writes to draft; nil before the first write
	start      source.Start
	saved      *pb.SavedOutput // nil until commit
}

// draft holds a file's bytes, invisible to readers, until the result is complete.
type draft interface {
	io.Writer
	// truncate discards the bytes.
	truncate() error
	// commit publishes the file durably, and returns its size in bytes.
	commit() (int64, error)
	// close removes any temporary files.
	close()

	// These methods read, write and remove other files in the output's folder. An empty name makes open read the
	// output itself.
	open(name string) (io.ReadCloser, error)
	put(name string, content []byte) error
	remove(name string)
}

// Create returns a Writer for the file at a path or URL. The extension selects the format and the
// compression. The file appears only when Commit is called. The caller must close the Writer.
func Create(ctx context.Context, path string, overwrite bool) (_ *Writer, err error) {
	f := &file{path: path}
	if ext := source.Unwritable(path); ext != "" {
		return nil, rpc.Errorf(api.Invalid, "can't write %s files: use %s, and .gz or .zst to compress text. "+
			"For a folder, write %s/; for a program's own output, redirect standard output", ext, formats.Extensions(formats.Writable).Or(), path)
	}
	if ext := strings.ToLower(filepath.Ext(path)); ext != f.extension() && !formats.Of(source.FormatCalled(path)).WritesCompressed {
		compressible := formats.Extensions(func(r *formats.Row) bool { return r.WritesCompressed })
		return nil, rpc.Errorf(api.Invalid, "can't write %s: only %s can be compressed this way; remove %s", path, compressible.Or(), ext)
	}
	if err := checkUnmanaged(ctx, path); err != nil {
		return nil, err
	}
	if location.IsURL(path) {
		f.draft, err = createObject(ctx, path, overwrite)
	} else {
		f.draft, err = createLocal(path, overwrite)
	}
	if err != nil {
		return nil, err
	}
	return &Writer{to: f, file: f}, nil
}

// checkUnmanaged refuses a path inside a table that another system manages.
func checkUnmanaged(ctx context.Context, path string) error {
	if location.Of(path).IsWeb() {
		return nil // skip the check, because createObject refuses a web URL
	}
	err := source.CheckUnmanaged(ctx, nil, location.Dir(path))
	if failed, ok := errors.AsType[*processor.Failure](err); ok {
		return &api.Error{Code: api.Conflict, Message: failed.Error(), Note: note.OutputManaged.In(failed.Detail.GetNotes())}
	}
	return err
}

// CanReset reports whether Reset can discard the data written so far. It reports true for a Writer from
// Create, and false for a Writer from New.
func (w *Writer) CanReset() bool { return w.file != nil }

// Path returns the output file's path or URL, or "" for a Writer from New.
func (w *Writer) Path() string {
	if w.file == nil {
		return ""
	}
	return w.file.path
}

// Reset discards all data that was written to the output file. Call it only if CanReset reports true.
func (w *Writer) Reset() error {
	if w.err == nil {
		w.err = w.file.truncate()
	}
	return w.err
}

// Commit gives the output file its final name. Call Commit after the whole result is written. It does
// nothing for a Writer from New.
func (w *Writer) Commit() error {
	if w.file != nil && w.err == nil {
		w.err = w.file.commit()
		w.note(source.Misnamed(w.file.path, w.file.start))
	}
	return w.err
}

// Saved returns the path and size of the output file after Commit. It returns nil if no file was
// committed.
func (w *Writer) Saved() *pb.SavedOutput {
	if w.file == nil {
		return nil
	}
	return w.file.saved
}

// Close removes the temporary file, if there is one.
func (w *Writer) Close() {
	if w.file != nil {
		w.file.draft.close()
	}
}

func errExists(path string) error { return conflict(note.OutputExists.New("file", path)) }

// extension returns the file's extension, ignoring a compression suffix: ".csv" for out.csv.gz. It
// returns "" if f is nil.
func (f *file) extension() string {
	if f == nil {
		return ""
	}
	_, name := jobspec.CompressionOf(strings.ToLower(f.path))
	return filepath.Ext(name)
}

// options returns the options that the file's name implies, such as tabs for .tsv. A nil file has the defaults.
func (f *file) options() format.EncoderOptions {
	if f == nil {
		return format.EncoderOptions{}
	}
	return format.OptionsCalled(f.path)
}

// formatFor returns the format in which to write the file, given the format that the job produces. It
// returns "" if the result needs no conversion. For example, the lines from `--command 'jq -c .' -o
// out.json` already are JSON.
func (f *file) formatFor(produced pb.Format) string {
	named := source.FormatCalled(f.path)
	linesToText := !formats.Of(produced).HasColumns() && !formats.Of(named).Binary()
	textToLines := produced != pb.Format_FORMAT_ARROW && named == pb.Format_FORMAT_LINES
	if linesToText || textToLines {
		return ""
	}
	return jobspec.ShortName(named)
}

// Write appends to the draft, with the compression that the file's name implies.
func (f *file) Write(p []byte) (n int, err error) {
	n = len(p)
	if f.addition != nil {
		if p, err = f.addition.skipHeader(p); err != nil {
			return 0, err
		}
	}
	if f.compressor == nil {
		f.compressor, err = sink.Compressed(f.draft, f.path, p)
		if err != nil {
			return 0, err
		}
	}
	f.start.Add(p)
	if _, err := f.compressor.Write(p); err != nil {
		return 0, err
	}
	return n, nil
}

func (f *file) commit() error {
	// Start the compressor if nothing was written, because even an empty compressed file needs a header.
	if _, err := f.Write(nil); err != nil {
		return err
	}
	if err := f.compressor.Close(); err != nil {
		return err
	}
	size, err := f.draft.commit()
	if err == nil {
		f.saved = &pb.SavedOutput{Path: strings.ToValidUTF8(f.path, "\uFFFD"), Bytes: size}
	}
	return err
}

func (f *file) truncate() (err error) {
	if f.compressor != nil {
		err = f.compressor.Close()
		f.compressor = nil
		f.start = nil
	}
	return errors.Join(err, f.draft.truncate())
}
