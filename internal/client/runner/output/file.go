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

// A single output file appears atomically, so that a failed or interrupted job never leaves half a result behind. Bytes
// pass from the Writer through an outputFile, which compresses them, to a pendingOutput, which hides them until Commit.
// That is a temporary local file or an unfinished upload, and an incremental job wraps it in a pendingAppend.

// outputFile is a single output file that the client writes, as in `-o out.parquet`.
type outputFile struct {
	path          string // as the user typed it
	pending       pendingOutput
	pendingAppend *pendingAppend // the same value as pending after Writer.PrepareIncremental; otherwise nil
	compressor    io.WriteCloser // writes to pending; nil before the first write
	leadingBytes  source.FilePrefix
	savedOutput   *pb.SavedOutput // nil until commit
}

// pendingOutput holds a file's bytes, invisible to readers, until the result is complete.
type pendingOutput interface {
	io.Writer
	// truncate discards the bytes.
	truncate() error
	// commit publishes the file durably, and returns its size in bytes.
	commit() (int64, error)
	// close removes any temporary files.
	close()

	// These methods read, write and remove other files in the output's folder. An empty name makes openSibling read the
	// output itself.
	openSibling(name string) (io.ReadCloser, error)
	writeSibling(name string, content []byte) error
	removeSibling(name string)
}

// CreateFile returns a Writer for the file at a path or URL. The extension selects the format and the
// compression. The file appears only when Commit is called. The caller must close the Writer.
func CreateFile(ctx context.Context, path string, overwrite bool) (_ *Writer, err error) {
	f := &outputFile{path: path}
	if unwritable := source.UnwritableExtension(path); unwritable != "" {
		return nil, rpc.Errorf(api.Invalid, "can't write %s files: use %s, and .gz or .zst to compress text. "+
			"For a folder, write %s/; for a program's own output, redirect standard output", unwritable, formats.Extensions(formats.IsWritableAsFile).JoinWithOr(), path)
	}
	ext := strings.ToLower(filepath.Ext(path))
	if isCompressed := ext != f.extension(); isCompressed && !formats.Lookup(source.FormatByExtension(path)).CanWriteCompressed {
		compressible := formats.Extensions(func(r *formats.Descriptor) bool { return r.CanWriteCompressed })
		return nil, rpc.Errorf(api.Invalid, "can't write %s: only %s can be compressed this way; remove %s", path, compressible.JoinWithOr(), ext)
	}
	if err := checkNotInsideTable(ctx, path); err != nil {
		return nil, err
	}

	if location.IsURL(path) {
		f.pending, err = createPendingBucketObject(ctx, path, overwrite)
	} else {
		f.pending, err = createPendingLocalFile(path, overwrite)
	}
	if err != nil {
		return nil, err
	}
	return &Writer{destination: f, file: f}, nil
}

// checkNotInsideTable refuses a path inside a table, such as a Delta table, whose files must not be changed directly.
func checkNotInsideTable(ctx context.Context, path string) error {
	if location.Parse(path).IsWeb() {
		return nil // skip the check, because createPendingBucketObject refuses a web URL
	}
	err := source.CheckOutputNotInTable(ctx, nil, location.Dir(path))
	if failed, ok := errors.AsType[*processor.Failure](err); ok {
		return &api.Error{Code: api.Conflict, Message: failed.Error(), Note: note.OutputManaged.FindIn(failed.Detail.GetNotes())}
	}
	return err
}

// CanReset reports whether Reset can discard the data written so far. It reports true for a Writer from
// CreateFile, and false for a Writer from New.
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
		w.addNote(source.ExtensionMismatchNote(w.file.path, w.file.leadingBytes))
	}
	return w.err
}

// SavedOutput returns the path and size of the output file after Commit. It returns nil if no file was
// committed.
func (w *Writer) SavedOutput() *pb.SavedOutput {
	if w.file == nil {
		return nil
	}
	return w.file.savedOutput
}

// Close removes the temporary file, if there is one.
func (w *Writer) Close() {
	if w.file != nil {
		w.file.pending.close()
	}
}

func outputExistsError(path string) error { return conflictError(note.OutputExists.New("file", path)) }

// extension returns the file's extension, ignoring a compression suffix: ".csv" for out.csv.gz. It
// returns "" if f is nil.
func (f *outputFile) extension() string {
	if f == nil {
		return ""
	}
	_, name := jobspec.CutCompressionSuffix(strings.ToLower(f.path))
	return filepath.Ext(name)
}

// encoderOptions returns the options that the file's name implies, such as tabs for .tsv. A nil file has the defaults.
func (f *outputFile) encoderOptions() format.EncoderOptions {
	if f == nil {
		return format.EncoderOptions{}
	}
	return format.OptionsForFileName(f.path)
}

// conversionFormat returns the format in which to write the file, given the format that the job produces. It
// returns "" if the result needs no conversion. For example, the lines from `--command 'jq -c .' -o
// out.json` already are JSON.
func (f *outputFile) conversionFormat(produced pb.Format) string {
	named := source.FormatByExtension(f.path)
	linesToText := !formats.Lookup(produced).HasColumns() && !formats.Lookup(named).IsBinary()
	textToLines := produced != pb.Format_FORMAT_ARROW && named == pb.Format_FORMAT_LINES
	if linesToText || textToLines {
		return ""
	}
	return jobspec.EnumShortName(named)
}

// Write appends to the pending output, with the compression that the file's name implies.
func (f *outputFile) Write(p []byte) (n int, err error) {
	n = len(p)
	if f.pendingAppend != nil {
		if p, err = f.pendingAppend.stripDuplicateHeader(p); err != nil {
			return 0, err
		}
	}

	if f.compressor == nil {
		f.compressor, err = sink.NewCompressingWriter(f.pending, f.path, p)
		if err != nil {
			return 0, err
		}
	}

	f.leadingBytes.AppendUntilFull(p)
	if _, err := f.compressor.Write(p); err != nil {
		return 0, err
	}
	return n, nil
}

func (f *outputFile) commit() error {
	// Start the compressor if nothing was written, because even an empty compressed file needs a header.
	if _, err := f.Write(nil); err != nil {
		return err
	}
	if err := f.compressor.Close(); err != nil {
		return err
	}

	size, err := f.pending.commit()
	if err != nil {
		return err
	}
	f.savedOutput = &pb.SavedOutput{Path: strings.ToValidUTF8(f.path, "\uFFFD"), Bytes: size}
	return nil
}

func (f *outputFile) truncate() (err error) {
	if f.compressor != nil {
		err = f.compressor.Close()
		f.compressor = nil
		f.leadingBytes = nil
	}
	return errors.Join(err, f.pending.truncate())
}
