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

// This file feeds a batch to a program's standard input. There are three ways, from the cheapest to the most general:
//
//    - A whole, uncompressed local file becomes the standard input itself, so the program can seek in it or map it.
//    - Any other whole file in the right format is copied to a pipe, including its header.
//    - Everything else is encoded in the format that the program expects, and written to a pipe.

// stdinFeeder is a batch that is being fed to a program.
type stdinFeeder struct {
	// writeBatch writes the batch's data to the program, and reports it as read.
	writeBatch      func(to io.Writer) error
	cancel          context.CancelFunc
	hasProgramEnded atomic.Bool // errors from writing are expected from now on

	// The following fields are used for a batch that is one whole file.
	wholeFileReader io.ReadCloser
	// directStdinFile, if set, is passed to the program as its standard input. The worker then reads text only to count
	// the records.
	directStdinFile *os.File
	plannedBytes    int64        // the size of directStdinFile when the program started
	maxCopyBytes    atomic.Int64 // copyWholeFile stops after this many bytes
}

// openInput prepares a batch for a program.
func (p *program) openInput(ctx context.Context, a *processor.Attempt, in processor.Input) (*stdinFeeder, error) {
	ctx, cancel := context.WithCancel(ctx)
	feeder := &stdinFeeder{cancel: cancel}

	stdinFormat := p.step.GetOptions().GetInputFormat()
	if stdinFormat == pb.Format_FORMAT_UNSPECIFIED {
		stdinFormat = in.Format
		if formats.Lookup(stdinFormat).IsBinary() {
			stdinFormat = pb.Format_FORMAT_CSV
		}
	}

	switch {
	case stdinFormat == pb.Format_FORMAT_ARROW:
		feeder.writeBatch = func(to io.Writer) error { return WriteArrow(ctx, a, in, to) }
	case stdinFormat == in.Format && len(in.Parts) == 1 && in.Parts[0].OpenTextWithHeader != nil:
		return feeder, feeder.openWholeFile(ctx, a, in)
	default:
		header := in.Format != pb.Format_FORMAT_CSV || in.Csv.GetHeader()
		feeder.writeBatch = func(to io.Writer) error {
			return format.Encode(ctx, a, in, stdinFormat, format.EncoderOptions{WriteHeader: header}, to)
		}
	}
	return feeder, nil
}

// openWholeFile opens a batch that consists of one whole file, which the program gets unchanged. If the file is local,
// needs no decoding and hasn't grown, the program reads it directly as its standard input.
func (f *stdinFeeder) openWholeFile(ctx context.Context, a *processor.Attempt, in processor.Input) error {
	dialect, err := format.InputDialect(in)
	if err != nil {
		return err
	}
	f.writeBatch = func(to io.Writer) error { return f.copyWholeFile(to, format.NewRecordCounter(*dialect), a) }
	f.maxCopyBytes.Store(math.MaxInt64)

	part := in.Parts[0]
	text, err := part.OpenTextWithHeader(ctx)
	if err != nil {
		return err
	}
	f.wholeFileReader = text

	if !part.IsPlainLocalFile || part.OpenFile == nil {
		return nil
	}
	file, err := part.OpenFile()
	if err != nil {
		return nil // fall back to wholeFileReader, which reports any real error
	}
	if info, err := file.Stat(); err == nil && info.Mode().IsRegular() && info.Size() == part.PlannedFileBytes {
		f.directStdinFile = file
		f.plannedBytes = info.Size()
	} else {
		file.Close()
	}
	return nil
}

// copyWholeFile copies the file to the writer, and reports the records and bytes as read.
func (f *stdinFeeder) copyWholeFile(to io.Writer, counter *format.RecordCounter, a *processor.Attempt) (err error) {
	buffer := copyBufferPool.Get().(*[]byte)
	defer copyBufferPool.Put(buffer)
	for read := int64(0); read <= f.maxCopyBytes.Load() && err == nil; {
		var n int
		n, err = f.wholeFileReader.Read(*buffer)
		read += int64(n)
		a.ReportRead(counter.CountChunk((*buffer)[:n], err == io.EOF), int64(n))
		if _, err := to.Write((*buffer)[:n]); err != nil {
			return err
		}
	}
	if err == io.EOF {
		return nil
	}
	return err
}

// stopFeeding stops feeding the input after the program has ended. If the program read directly from a file, only the
// bytes up to the file's offset count as read. But if the offset is still 0, the whole file counts.
func (f *stdinFeeder) stopFeeding() {
	if f.directStdinFile == nil {
		f.hasProgramEnded.Store(true)
		f.cancel()
	} else if at, err := f.directStdinFile.Seek(0, io.SeekCurrent); err == nil && at > 0 {
		f.maxCopyBytes.Store(at)
	}
}

// checkReadOnlyPlannedBytes fails if the program may have read bytes that were appended to its standard input while it
// ran, because they may end inside a record. The next attempt finds the file grown, and so pipes the planned part.
func (f *stdinFeeder) checkReadOnlyPlannedBytes() error {
	if f.directStdinFile == nil {
		return nil
	}
	if info, err := f.directStdinFile.Stat(); err != nil || info.Size() <= f.plannedBytes {
		return nil
	}
	// Any other offset proves nothing, because a program may seek in the file or map it into memory.
	if at, err := f.directStdinFile.Seek(0, io.SeekCurrent); err == nil && at == f.plannedBytes && at > 0 {
		return nil
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE,
		"%s grew while the program was reading it: a retry passes the program only the part that was planned", f.directStdinFile.Name())
}

func (f *stdinFeeder) close() {
	f.cancel()
	if f.wholeFileReader != nil {
		f.wholeFileReader.Close()
	}
	if f.directStdinFile != nil {
		f.directStdinFile.Close()
	}
}

// growingPipe is a pipe that is enlarged before its first large write.
type growingPipe struct {
	pipe       *os.File
	isEnlarged bool
}

func (w *growingPipe) Write(p []byte) (int, error) {
	if !w.isEnlarged && len(p) >= pipeGrowThresholdBytes {
		w.isEnlarged = true
		enlargePipe(w.pipe)
	}
	return w.pipe.Write(p)
}
