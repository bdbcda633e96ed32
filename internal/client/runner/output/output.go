// Package output writes a job's result to a single file or to an io.Writer, such as standard output. It
// decides the format of the output, and the format that the job must produce. The caller decides when the
// result is read.
//
// A [Writer] comes from [New] or [CreateFile]. Call [Writer.NegotiateFormat] before the job is submitted,
// [Writer.WriteResult] when its result arrives, and [Writer.Commit] once the result is known to be complete.
package output

import (
	"io"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/sink"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
)

// Terminal describes the terminal that a result is written to.
type Terminal struct {
	// Width is the terminal's width in characters.
	Width int
	// IsUntrustedJob reports whether control characters in a job's result must be replaced, so that the
	// result can't send commands to the terminal. It may be nil.
	IsUntrustedJob func(*pb.Job) bool
}

// Writer is the destination of a result. It keeps the first write error, so that a failed write
// can be distinguished from a failed read.
type Writer struct {
	// Format is the output format, one of the values that Formats returns. If it is empty, the writer
	// chooses a format.
	Format string
	// CSV is the dialect in which records are written as CSV.
	CSV CSVDialect

	destination       io.Writer
	terminal          *Terminal          // nil unless the output goes to a terminal
	file              *outputFile        // the output file of a Writer from CreateFile; otherwise nil
	parquetOptions    *pb.ParquetOptions // from NegotiateFormat; nil for the defaults
	notes             []*pb.Note         // notes about columns that the output format changes
	masksControlChars bool               // Write replaces control characters with question marks
	// showsFullTable means that a table is printed in full instead of being cut to fit the terminal. An incremental job
	// needs this, because no later run prints the same rows.
	showsFullTable bool
	preview        *Preview // may be nil
	err            error

	// These fields are set by WriteCommit.
	streamHeader  []byte        // the last CSV header that was written
	streamConsole *sink.Console // encodes the records of Arrow commits
}

// CSVDialect says how CSV is written.
type CSVDialect struct {
	// Delimiter separates the fields. If it is 0, the file's name determines the delimiter.
	Delimiter byte
	NoHeader  bool
}

// New returns a Writer that writes to an io.Writer, such as standard output. Pass a nil terminal if the
// destination is a pipe or a file.
func New(to io.Writer, terminal *Terminal) *Writer {
	return &Writer{destination: to, terminal: terminal}
}

// Settings returns the settings that NegotiateFormat has chosen, so that a later run can write the result in the same
// way. See RestoreSettings.
func (w *Writer) Settings() *journalpb.Output {
	o := &journalpb.Output{Format: w.Format, CsvDelimiter: uint32(w.CSV.Delimiter), CsvNoHeader: w.CSV.NoHeader, Parquet: w.parquetOptions}
	if w.file != nil {
		o.File = w.file.path
	}
	// Don't save the table format, because the later run may not write to a terminal.
	if w.Format == Table && w.terminal != nil {
		o.Format = ""
	}
	return o
}

// RestoreSettings applies the settings that Settings has returned. Call it instead of NegotiateFormat.
func (w *Writer) RestoreSettings(o *journalpb.Output) {
	w.Format = o.GetFormat()
	w.CSV = CSVDialect{byte(o.GetCsvDelimiter()), o.GetCsvNoHeader()}
	w.parquetOptions = o.GetParquet()
}

// SanitizeIfUntrusted tells the Writer which job's data it will write next. If the output is a terminal and
// Terminal.IsUntrustedJob returns true for the job, Write replaces control characters with question marks.
func (w *Writer) SanitizeIfUntrusted(job *pb.Job) {
	w.masksControlChars = w.terminal != nil && w.terminal.IsUntrustedJob != nil && w.terminal.IsUntrustedJob(job)
}

// Write writes bytes without converting their format. After a write has failed, all later calls return
// the same error.
func (w *Writer) Write(p []byte) (n int, err error) {
	if w.err != nil || len(p) == 0 {
		return 0, w.err
	}

	w.preview.addText(p)
	if w.masksControlChars {
		_, w.err = io.WriteString(w.destination, view.SanitizeLines(string(p)))
		return len(p), w.err
	}
	n, w.err = w.destination.Write(p)
	return n, w.err
}

// Err returns the first error that occurred while writing the output, or nil.
func (w *Writer) Err() error { return w.err }

// Notes returns the notes about columns that had to be changed to fit the output format.
func (w *Writer) Notes() []*pb.Note { return w.notes }

func (w *Writer) addNote(n *pb.Note) { w.notes = note.AppendUnique(w.notes, n) }

// WriteResult converts a job's result to the writer's format, and writes it.
func (w *Writer) WriteResult(job *pb.Job, result *api.Result) error {
	w.SanitizeIfUntrusted(job)
	produced := result.Header().GetFormat()
	format, err := w.chooseOutputFormat(produced)
	w.preview.resetForText(format == CSV && len(result.Header().GetColumns()) > 0)

	// An empty result needs no conversion, so ignore the error. This happens when an incremental job finds no new
	// input.
	if err != nil && produced == pb.Format_FORMAT_LINES && isEmpty(result) {
		return nil
	}

	// An incremental job must not repeat the header that its file already has, so start to look for it.
	if hasHeader := format == CSV && !w.CSV.NoHeader; hasHeader && w.file != nil && w.file.pendingAppend != nil {
		w.file.pendingAppend.partialCSVHeader = []byte{}
	}

	switch {
	case err != nil:
		return err
	case produced == pb.Format_FORMAT_ARROW:
		return w.writeArrow(result, format)
	}
	_, err = result.WriteTo(w)
	return err
}

func isEmpty(r io.Reader) bool {
	_, err := io.CopyN(io.Discard, r, 1)
	return err == io.EOF
}
