package command

import (
	"context"
	"errors"
	"io"
	"os"
	"sync/atomic"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// input is a batch on its way to a program.
type input struct {
	attempt *processor.Attempt
	cancel  context.CancelFunc

	// text is the batch as text; nil when it goes as Arrow records.
	text    io.ReadCloser
	arrow   func(to io.Writer) error
	counter *format.Counter
	// file is the one file that the batch is: the program reads it by itself,
	// and text is read only to count.
	file *os.File
	size int64
	// limit is how far into file there is something to count.
	limit atomic.Int64
	over  atomic.Bool // the program has ended
}

// wanted is the format of a program's standard input.
func (p *program) wanted(in processor.Input) pb.Format {
	want := p.step.GetOptions().GetInputFormat()
	switch {
	case want != pb.Format_FORMAT_UNSPECIFIED:
		return want
	case in.Format == pb.Format_FORMAT_PARQUET || in.Format == pb.Format_FORMAT_ARROW:
		return pb.Format_FORMAT_CSV
	}
	return in.Format
}

// openInput makes a batch ready for a program.
func (p *program) openInput(ctx context.Context, a *processor.Attempt, in processor.Input) (*input, error) {
	ctx, cancel := context.WithCancel(ctx)
	i := &input{attempt: a, cancel: cancel}
	want := p.wanted(in)
	if want == pb.Format_FORMAT_ARROW {
		i.arrow = func(to io.Writer) error { return WriteArrow(ctx, a, in, to) }
		return i, nil
	}
	header := want == pb.Format_FORMAT_CSV && (in.Format != pb.Format_FORMAT_CSV || in.Csv.GetHeader())
	var err error
	if want == in.Format && len(in.Parts) == 1 && in.Parts[0].All != nil {
		err = i.openWhole(ctx, in)
	} else if i.counter, err = format.TextCounter(in, want, header); err == nil {
		i.text, err = format.Text(ctx, in, want, header, a.Skip)
	}
	if err != nil {
		cancel()
	}
	return i, err
}

// openWhole opens the one file that a batch is, with all its bytes. The program reads the file
// by itself where it can.
func (i *input) openWhole(ctx context.Context, in processor.Input) error {
	dialect, err := format.DialectOf(in)
	if err != nil {
		return err
	}
	part := in.Parts[0]
	i.counter = format.NewCounter(*dialect)
	if i.text, err = part.All(ctx); err != nil || !part.Plain || part.File == nil {
		return err
	}
	file, err := part.File()
	if err != nil {
		return nil // the source says what is wrong
	}
	info, err := file.Stat()
	if err != nil || !info.Mode().IsRegular() {
		file.Close()
		return nil
	}
	i.file, i.size = file, info.Size()
	i.limit.Store(i.size)
	return nil
}

// writeTo writes the batch to a program.
func (i *input) writeTo(pipe *os.File) error {
	if i.arrow != nil {
		widen(pipe)
		return i.arrow(pipe)
	}
	buffer := buffers.Get().(*[]byte)
	defer buffers.Put(buffer)
	for large := false; ; {
		n, err := i.read(*buffer)
		if n == len(*buffer) && !large {
			large = true
			widen(pipe)
		}
		if _, writeErr := pipe.Write((*buffer)[:n]); writeErr != nil {
			return writeErr
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// read reads text and counts it.
func (i *input) read(p []byte) (int, error) {
	n, err := i.text.Read(p)
	records := i.counter.Count(p[:n], errors.Is(err, io.EOF))
	if i.attempt.Read != nil {
		i.attempt.Read(records, int64(n))
	}
	return n, err
}

// follow counts what the program reads by itself.
func (i *input) follow() error {
	buffer := buffers.Get().(*[]byte)
	defer buffers.Put(buffer)
	for read := int64(0); read < i.limit.Load() || read == i.size; { // whose end ends the last record
		n, err := i.read(*buffer)
		read += int64(n)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// ended says that the program has ended. What it did not read of its file is
// not counted; where it read without moving the file's offset, all of it is.
func (i *input) ended() {
	if i.file == nil {
		i.over.Store(true)
		i.cancel()
		return
	}
	if at, err := i.file.Seek(0, io.SeekCurrent); err == nil && at > 0 {
		i.limit.Store(at)
	}
}

func (i *input) close() {
	i.cancel()
	if i.text != nil {
		i.text.Close()
	}
	if i.file != nil {
		i.file.Close()
	}
}
