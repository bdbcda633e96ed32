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

// Writer takes the output of one attempt. It is a processor.Output for bytes; its
// file is made with the first of them.
type Writer struct {
	folder *Folder
	path   string // where it writes, aside
	said   *pb.OutputFile
	file   *os.File
	buffer *bufio.Writer
	to     io.WriteCloser // the buffer, or what compresses for it
}

// Begin begins the output of one attempt at splits of the source, if this worker
// sees the folder that was planned. The attempt's name is no other one's.
func (f *Folder) Begin(worker, attempt string, splits []*pb.Split) (*Writer, error) {
	said := &pb.OutputFile{Aside: attempt + f.extension, Worker: worker}
	if f.pattern != "" {
		if len(splits) != 1 {
			return nil, processor.Fatal("a batch of %d inputs can't have a file that is named after one: the coordinator is older than this worker", len(splits))
		}
		said.Name = f.nameOf(splits[0].GetSource())
	}
	aside, err := f.find()
	return &Writer{folder: f, path: filepath.Join(aside, said.GetAside()), said: said}, err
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

// WriteRecords is refused: what reaches a folder is encoded.
func (w *Writer) WriteRecords(arrow.RecordBatch) error {
	return processor.Fatal("records reached a file sink without an encoding")
}

// open makes the file for what begins so.
func (w *Writer) open(start []byte) error {
	if w.file != nil {
		return nil
	}
	file, err := w.folder.roots.Create(w.path)
	if err != nil {
		return fmt.Errorf("make an output file: %w", err)
	}
	w.file, w.buffer = file, bufio.NewWriterSize(file, writeBuffer)
	w.to, err = Compressed(w.buffer, w.said.GetName(), start)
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

// plain is a writer that needs no end.
type plain struct{ io.Writer }

// Close has nothing to write.
func (plain) Close() error { return nil }

// Finish ends the file and sees it onto the disk. The output, an OutputFile, is nil
// when nothing was written, unless each input has its file.
func (w *Writer) Finish() (*pb.Output, error) {
	if w.file == nil && w.folder.pattern == "" {
		return nil, nil
	}
	if err := w.open(nil); err != nil {
		return nil, err
	}
	err := errors.Join(w.to.Close(), w.buffer.Flush(), w.file.Sync())
	if info, failed := w.file.Stat(); failed == nil {
		w.said.Bytes = info.Size()
	}
	if err = errors.Join(err, w.file.Close()); err != nil {
		w.Abandon()
		return nil, fmt.Errorf("write %s: %w", w.path, err)
	}
	said, err := proto.Marshal(w.said)
	return &pb.Output{
		Kind: pb.OutputKind_OUTPUT_KIND_FILES, Bytes: w.said.GetBytes(), Count: 1, Data: output.Append(output.Append(nil, said)),
	}, err
}

// Abandon removes what was written.
func (w *Writer) Abandon() {
	if w.file != nil {
		w.file.Close()
		w.folder.roots.RemoveAll(w.path) // what stays goes with the folder aside
		w.file = nil
	}
}
