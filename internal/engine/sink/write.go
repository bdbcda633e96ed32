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
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/store/output"
)

const writeBuffer = 1 << 20

// Writer is the processor.Output of one attempt. It creates a file at the first byte, and has at most one
// open.
type Writer struct {
	folder  *Folder
	staging string
	attempt string
	info    *pb.OutputFile // of the current file
	file    *os.File       // nil unless the current file is open
	buffer  *bufio.Writer
	to      io.WriteCloser   // the buffer, or a compressor in front of it
	files   []*pb.OutputFile // all that were created
}

// Begin starts an attempt's output, if this worker sees the planned folder. The attempt's name must be
// unique. Staged files have no extension, so that a pattern such as out/**/*.parquet doesn't find them.
func (f *Folder) Begin(worker, attempt string, splits []*pb.Split) (*Writer, error) {
	info := &pb.OutputFile{Aside: attempt, Worker: worker}
	if f.pattern != "" {
		if len(splits) != 1 {
			return nil, processor.Fatal("a batch of %d inputs can't have a file that is named after one", len(splits))
		}
		info.Name = f.nameOf(splits[0].GetSource())
	}
	staging, err := f.find()
	return &Writer{folder: f, staging: staging, attempt: attempt, info: info}, err
}

// beginPartition closes the current file. Further bytes go to a new file, which belongs in a subfolder.
func (w *Writer) beginPartition(folder string) error {
	if len(w.files) >= maxPartitions {
		return w.folder.tooManyPartitions()
	}
	err := w.close()
	w.info = &pb.OutputFile{Aside: fmt.Sprintf("%s.%d", w.attempt, len(w.files)), Name: folder, Worker: w.info.GetWorker()}
	return err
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
	file, err := w.folder.roots.Create(filepath.Join(w.staging, w.info.GetAside()))
	if err != nil {
		return fmt.Errorf("make an output file: %w", err)
	}
	w.file, w.files = file, append(w.files, w.info)
	if w.buffer == nil {
		w.buffer = bufio.NewWriterSize(nil, writeBuffer)
	}
	w.buffer.Reset(file)
	if w.to = (plain{w.buffer}); w.folder.pattern != "" { // a partition's value may end in .gz too
		w.to, err = Compressed(w.buffer, w.info.GetName(), start)
	}
	return err
}

// close syncs and closes the current file, if it is open.
func (w *Writer) close() error {
	if w.file == nil {
		return nil
	}
	file := w.file
	w.file = nil
	err := errors.Join(w.to.Close(), w.buffer.Flush(), file.Sync())
	if stat, failed := file.Stat(); failed == nil {
		w.info.Bytes = stat.Size()
	}
	if err = errors.Join(err, file.Close()); err != nil {
		return fmt.Errorf("write %s: %w", filepath.Join(w.staging, w.info.GetAside()), err)
	}
	return nil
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

// Finish closes the last file, and returns an inline output with an OutputFile for each file, each after its
// length. The output is nil if nothing was written, unless each input gets a file.
func (w *Writer) Finish() (*pb.Output, error) {
	if w.folder.pattern != "" {
		if err := w.open(nil); err != nil {
			return nil, err
		}
	}
	if err := w.close(); err != nil || len(w.files) == 0 {
		w.Abandon()
		return nil, err
	}
	out := &pb.Output{Kind: pb.OutputKind_OUTPUT_KIND_FILES, Count: 1}
	for _, file := range w.files {
		encoded, err := proto.Marshal(file)
		if err != nil {
			return nil, err
		}
		out.Bytes, out.Data = out.GetBytes()+file.GetBytes(), output.Append(out.GetData(), protowire.AppendBytes(nil, encoded))
	}
	out.Data = output.Append(out.GetData())
	return out, nil
}

// Abandon removes the files.
func (w *Writer) Abandon() {
	if w.file != nil {
		w.file.Close()
	}
	for _, file := range w.files {
		w.folder.roots.RemoveAll(filepath.Join(w.staging, file.GetAside())) // otherwise it goes with the staging folder
	}
	w.file, w.files = nil, nil
}
