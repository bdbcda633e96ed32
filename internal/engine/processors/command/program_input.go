package command

import (
	"context"
	"io"
	"math"
	"os"
	"sync/atomic"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// input is a batch that is being fed to a program.
type input struct {
	// write writes the batch's data to the program, and reports it as read.
	write  func(to io.Writer) error
	cancel context.CancelFunc
	over   atomic.Bool // the program has ended

	// The following fields are used for a batch that is one whole file.
	text io.ReadCloser
	// file, if set, is passed to the program as its standard input. The worker then reads text only to count the
	// records.
	file  *os.File
	limit atomic.Int64 // write stops after this many bytes
}

// openInput prepares a batch for a program.
func (p *program) openInput(ctx context.Context, a *processor.Attempt, in processor.Input) (*input, error) {
	ctx, cancel := context.WithCancel(ctx)
	i := &input{cancel: cancel}
	want := p.step.GetOptions().GetInputFormat()
	if want == pb.Format_FORMAT_UNSPECIFIED {
		want = in.Format
		if formats.Of(want).Binary() {
			want = pb.Format_FORMAT_CSV
		}
	}
	switch {
	case want == pb.Format_FORMAT_ARROW:
		i.write = func(to io.Writer) error { return WriteArrow(ctx, a, in, to) }
	case want == in.Format && len(in.Parts) == 1 && in.Parts[0].All != nil:
		return i, i.openWhole(ctx, a, in)
	default:
		header := in.Format != pb.Format_FORMAT_CSV || in.Csv.GetHeader()
		i.write = func(to io.Writer) error {
			return format.Encode(ctx, a, in, want, format.EncoderOptions{Header: header}, to)
		}
	}
	return i, nil
}

// openWhole opens a batch that consists of one whole file, which the program gets unchanged. If the file is local
// and needs no decoding, the program reads it directly as its standard input.
func (i *input) openWhole(ctx context.Context, a *processor.Attempt, in processor.Input) error {
	dialect, err := format.DialectOf(in)
	if err != nil {
		return err
	}
	i.write = func(to io.Writer) error { return i.copyWhole(to, format.NewCounter(*dialect), a) }
	i.limit.Store(math.MaxInt64)
	part := in.Parts[0]
	text, err := part.All(ctx)
	if err != nil {
		return err
	}
	i.text = text
	if !part.Plain || part.File == nil {
		return nil
	}
	file, err := part.File()
	if err != nil {
		return nil // fall back to i.text, which reports any real error
	}
	if info, err := file.Stat(); err == nil && info.Mode().IsRegular() {
		i.file = file
	} else {
		file.Close()
	}
	return nil
}

func (i *input) copyWhole(to io.Writer, counter *format.Counter, a *processor.Attempt) (err error) {
	buffer := buffers.Get().(*[]byte)
	defer buffers.Put(buffer)
	for read := int64(0); read <= i.limit.Load() && err == nil; {
		var n int
		n, err = i.text.Read(*buffer)
		read += int64(n)
		a.Read(counter.Count((*buffer)[:n], err == io.EOF), int64(n))
		if _, err := to.Write((*buffer)[:n]); err != nil {
			return err
		}
	}
	if err == io.EOF {
		return nil
	}
	return err
}

// ended stops feeding the input after the program has ended. If the program read directly from a file, only the
// bytes up to the file's offset count as read. But if the offset is still 0, the whole file counts.
func (i *input) ended() {
	if i.file == nil {
		i.over.Store(true)
		i.cancel()
	} else if at, err := i.file.Seek(0, io.SeekCurrent); err == nil && at > 0 {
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

// growingPipe is a pipe that is enlarged before its first large write.
type growingPipe struct {
	pipe *os.File
	wide bool
}

func (w *growingPipe) Write(p []byte) (int, error) {
	if !w.wide && len(p) >= largeBytes {
		w.wide = true
		enlarge(w.pipe)
	}
	return w.pipe.Write(p)
}
