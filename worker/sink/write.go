package sink

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store/output"
	"github.com/millrace/millrace/worker/processor"
)

const writeBuffer = 1 << 20

// Writer is the processor.Output of one attempt. It creates its file at the first byte.
type Writer struct {
	folder *Folder
	path   string // in the staging folder
	info   *pb.OutputFile
	file   *os.File
	buffer *bufio.Writer
	to     io.WriteCloser // the buffer, or a compressor in front of it
}

// Begin starts an attempt's output, if this worker sees the planned folder. The attempt's name must be
// unique.
func (f *Folder) Begin(worker, attempt string, splits []*pb.Split) (*Writer, error) {
	info := &pb.OutputFile{Aside: attempt + f.extension, Worker: worker}
	if f.pattern != "" {
		if len(splits) != 1 {
			return nil, processor.Fatal("a batch of %d inputs can't have a file that is named after one: the coordinator is older than this worker", len(splits))
		}
		info.Name = f.nameOf(splits[0].GetSource())
	}
	staging, err := f.find()
	return &Writer{folder: f, path: filepath.Join(staging, info.GetAside()), info: info}, err
}

// Write takes encoded bytes.
func (w *Writer) Write(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	if err := w.open(p); err != nil {
		return 0, err
	}
	return w.to.Write(p)
}

// WriteRecords fails, because an earlier step must encode the records.
func (w *Writer) WriteRecords(arrow.RecordBatch) error {
	return processor.Fatal("records reached a file sink without an encoding")
}

// open creates the file, given its first bytes.
func (w *Writer) open(start []byte) error {
	if w.file != nil {
		return nil
	}
	file, err := w.folder.roots.Create(w.path)
	if err != nil {
		return fmt.Errorf("make an output file: %w", err)
	}
	w.file, w.buffer = file, bufio.NewWriterSize(file, writeBuffer)
	w.to, err = Compressed(w.buffer, w.info.GetName(), start)
	return err
}

// Compressed returns a writer that compresses as the extension of path says. If start, the first
// bytes, shows that a program has already compressed the data, it is written unchanged.
func Compressed(to io.Writer, path string, start []byte) (io.WriteCloser, error) {
	switch kind, _ := api.CompressionOf(path); {
	case kind == pb.Compression_COMPRESSION_GZIP && !bytes.HasPrefix(start, []byte("\x1f\x8b")):
		return gzip.NewWriter(to), nil
	case kind == pb.Compression_COMPRESSION_ZSTD && !bytes.HasPrefix(start, []byte("\x28\xb5\x2f\xfd")):
		return zstd.NewWriter(to)
	case kind == pb.Compression_COMPRESSION_BZIP2 && !bytes.HasPrefix(start, []byte("BZh")):
		return nil, processor.Fatal("the compression of %s is not supported: end the name in .gz or .zst", path)
	}
	return plain{to}, nil
}

// plain is a writer whose Close does nothing.
type plain struct{ io.Writer }

// Close has nothing to write.
func (plain) Close() error { return nil }

// Finish closes and syncs the file, and returns an OutputFile as the output. That is nil if nothing was
// written, unless each input gets a file.
func (w *Writer) Finish() (*pb.Output, error) {
	if w.file == nil && w.folder.pattern == "" {
		return nil, nil
	}
	if err := w.open(nil); err != nil {
		return nil, err
	}
	err := errors.Join(w.to.Close(), w.buffer.Flush(), w.file.Sync())
	if stat, failed := w.file.Stat(); failed == nil {
		w.info.Bytes = stat.Size()
	}
	if err = errors.Join(err, w.file.Close()); err != nil {
		w.Abandon()
		return nil, fmt.Errorf("write %s: %w", w.path, err)
	}
	frame, err := proto.Marshal(w.info)
	return &pb.Output{
		Kind: pb.OutputKind_OUTPUT_KIND_FILES, Bytes: w.info.GetBytes(), Count: 1, Data: output.Append(output.Append(nil, frame)),
	}, err
}

// Abandon removes the file.
func (w *Writer) Abandon() {
	if w.file != nil {
		w.file.Close()
		w.folder.roots.RemoveAll(w.path) // otherwise it goes with the staging folder
		w.file = nil
	}
}
