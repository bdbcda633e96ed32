// Package output writes a job's result to a stream or to a single file. It decides the result's
// format, and which format the job must produce for it. It doesn't decide when a result is read.
package output

import (
	"io"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

// Terminal describes a stream that a person reads.
type Terminal struct {
	// Width is the width in characters.
	Width int
	// Untrusted reports whether a job's data must be kept from controlling the terminal. It may be nil.
	Untrusted func(*pb.Job) bool
	// BeforeResult is called before the first byte of a result, to clear the screen's last line. It
	// may be nil.
	BeforeResult func()
}

// Writer is the destination of a result. It keeps the first write error, so that a failed write
// can be distinguished from a failed read.
type Writer struct {
	// Format is one of Formats. If it is empty, the writer chooses a format.
	Format string

	to       io.Writer
	terminal *Terminal // nil for a pipe or a file
	file     *file     // nil for a stream
	filter   bool      // replace control characters
	before   func()    // called before the next write; may be nil
	err      error
}

// New returns a Writer for a stream. The terminal is nil if the stream is a pipe or a file.
func New(to io.Writer, terminal *Terminal) *Writer { return &Writer{to: to, terminal: terminal} }

// Guard declares that the following data comes from job. If the job is untrusted, a terminal gets
// question marks in place of control characters.
func (w *Writer) Guard(job *pb.Job) {
	w.filter = w.terminal != nil && w.terminal.Untrusted != nil && w.terminal.Untrusted(job)
}

// Write writes bytes without converting their format. After an error, it returns that error.
func (w *Writer) Write(p []byte) (n int, err error) {
	if w.err != nil || len(p) == 0 {
		return 0, w.err
	}
	if w.before != nil {
		w.before()
		w.before = nil
	}
	if w.filter {
		_, w.err = io.WriteString(w.to, view.PlainLines(string(p)))
		return len(p), w.err
	}
	n, w.err = w.to.Write(p)
	return n, w.err
}

// Err returns the first error of the destination.
func (w *Writer) Err() error { return w.err }

// WriteResult converts a job's result to the writer's format, and writes it.
func (w *Writer) WriteResult(job *pb.Job, result *api.Result) error {
	w.Guard(job)
	if w.terminal != nil {
		w.before = w.terminal.BeforeResult
	}
	produced := result.Header().GetFormat()
	format, err := w.formatOfResult(produced)
	switch {
	case err != nil:
		return err
	case produced == pb.Format_FORMAT_ARROW:
		return w.writeArrow(result, format)
	case format == CSV:
		return w.writeCSV(result)
	}
	return concatenate(result.Outputs(), w)
}
