package sink

import (
	"bufio"
	"bytes"
	"context"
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

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

const writeBuffer = 1 << 20

// stager stores the files of one attempt in the staging folder. Write adds to the file that was created last.
type stager interface {
	io.Writer
	create(name string) error
	// end ends the current file, and returns its size in bytes.
	end() (int64, error)
	// wait returns once all ended files are durable.
	wait() error
	// abandon stops writing. Any files that it leaves are removed with the staging folder.
	abandon(files []*workpb.OutputFile)
}

// fileWriter is the Writer of a FileTarget. It creates each file when the file's first byte is written, and keeps
// at most one file open.
type fileWriter struct {
	folder  *layout
	staging stager
	attempt string
	info    *workpb.OutputFile   // describes the current file
	to      io.WriteCloser       // the stager, or a compressor in front of it; nil unless the current file is open
	files   []*workpb.OutputFile // all files created so far
	start   source.Start         // the first bytes of the first file
}

// newWriter starts an attempt's output. Staged files have no extension, so that a pattern such as
// out/**/*.parquet doesn't find them.
func (f *layout) newWriter(staging stager, worker, attempt string) *fileWriter {
	return &fileWriter{folder: f, staging: staging, attempt: attempt, info: &workpb.OutputFile{Aside: attempt, Worker: worker}}
}

// beginFile closes the current file, so that further bytes go to a new file with the given name. If the files are
// numbered, name is only the subfolder, because the commit assigns the numbers.
func (w *fileWriter) beginFile(name string) error {
	if len(w.files) >= maxPartitions {
		return w.folder.tooManyPartitions()
	}
	err := w.close()
	w.info = &workpb.OutputFile{Aside: fmt.Sprintf("%s.%d", w.attempt, len(w.files)), Name: name, Worker: w.info.GetWorker()}
	return err
}

// Write takes encoded bytes.
func (w *fileWriter) Write(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	if err := w.open(p); err != nil {
		return 0, err
	}
	if len(w.files) == 1 {
		w.start.Add(p)
	}
	return w.to.Write(p)
}

// WriteRecords fails, because an earlier step must encode the records.
func (w *fileWriter) WriteRecords(arrow.RecordBatch) error {
	return processor.Fatal("records reached a file sink without an encoding")
}

// open creates the file, given its first bytes.
func (w *fileWriter) open(start []byte) error {
	if w.to != nil {
		return nil
	}
	err := w.staging.create(w.info.GetAside())
	if err != nil {
		return fmt.Errorf("make an output file: %w", err)
	}
	w.files = append(w.files, w.info)
	w.to, err = Compressed(w.staging, w.name(), start)
	return err
}

// name returns the part of the current file's name that is known so far, including the extension.
func (w *fileWriter) name() string {
	if w.folder.pattern != "" {
		return w.info.GetName()
	}
	return w.folder.extension
}

// Misnamed returns a note if the first file's content contradicts its name, and otherwise nil.
func (w *fileWriter) Misnamed() *pb.Note { return source.Misnamed(w.name(), w.start) }

// close ends the current file, if it is open.
func (w *fileWriter) close() error {
	if w.to == nil {
		return nil
	}
	err := w.to.Close()
	w.to = nil
	if err == nil {
		w.info.Bytes, err = w.staging.end()
	}
	return err
}

// Compressed returns a writer that compresses according to the extension of path. The argument start holds the
// first bytes of the data. If these bytes show that the data is already compressed, the writer passes it on
// unchanged.
func Compressed(to io.Writer, path string, start []byte) (io.WriteCloser, error) {
	switch kind, _ := jobspec.CompressionOf(path); {
	case kind == pb.Compression_COMPRESSION_GZIP && !bytes.HasPrefix(start, []byte("\x1f\x8b")):
		return gzip.NewWriter(to), nil
	case kind == pb.Compression_COMPRESSION_ZSTD && !bytes.HasPrefix(start, []byte("\x28\xb5\x2f\xfd")):
		return zstd.NewWriter(to)
	case kind == pb.Compression_COMPRESSION_BZIP2 && !bytes.HasPrefix(start, []byte("BZh")),
		kind == pb.Compression_COMPRESSION_XZ && !bytes.HasPrefix(start, []byte("\xfd7zXZ\x00")):
		return nil, processor.Fatal("the compression of %s is not supported: end the name in .gz or .zst", path)
	}
	return plain{to}, nil
}

// plain is a writer whose Close does nothing.
type plain struct{ io.Writer }

// Close does nothing.
func (plain) Close() error { return nil }

// Finish implements Writer.
func (w *fileWriter) Finish() (*workpb.Output, error) {
	err := w.close()
	if err == nil {
		err = w.staging.wait()
	}
	if err != nil || len(w.files) == 0 {
		w.Abandon()
		return nil, err
	}
	return OutputOf(w.files...)
}

// OutputOf returns the inline output that describes an attempt's files to the commit. Each description is prefixed
// with its length.
func OutputOf(files ...*workpb.OutputFile) (*workpb.Output, error) {
	out := &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_FILES, BatchCount: 1}
	for _, file := range files {
		encoded, err := proto.Marshal(file)
		if err != nil {
			return nil, err
		}
		out.Bytes, out.InlineData = out.GetBytes()+file.GetBytes(), output.Append(out.GetInlineData(), protowire.AppendBytes(nil, encoded))
	}
	out.InlineData = output.Append(out.GetInlineData())
	return out, nil
}

// Files returns the number of files that were written.
func (w *fileWriter) Files() int { return len(w.files) }

// Abandon implements Writer.
func (w *fileWriter) Abandon() {
	w.staging.abandon(w.files)
	w.to = nil
	w.files = nil
}

// Begin implements Target.
func (f *Folder) Begin(ctx context.Context, worker, attempt string, splits []*workpb.Split) (Writer, error) {
	if f.origin != nil {
		return f.begin(&originStager{ctx: ctx, origin: f.origin, folder: &f.layout}, worker, attempt, splits)
	}
	staging, err := f.stager()
	if err != nil {
		return nil, err
	}
	return f.begin(staging, worker, attempt, splits)
}

// diskStager is the stager of a Folder.
type diskStager struct {
	*bufio.Writer
	roots  files
	folder string
	file   *os.File // the most recently created file
}

func (d *diskStager) create(name string) (err error) {
	d.file, err = d.roots.Create(filepath.Join(d.folder, name))
	if errors.Is(err, os.ErrPermission) { // checkOwn accepts a folder of root
		return fmt.Errorf("%w; %s", err, sameUserHint)
	}
	if err != nil {
		return err
	}
	if d.Writer == nil {
		d.Writer = bufio.NewWriterSize(nil, writeBuffer)
	}
	d.Reset(d.file)
	return nil
}

func (d *diskStager) end() (int64, error) {
	err := errors.Join(d.Flush(), d.file.Sync())
	info, unknown := d.file.Stat()
	if err = errors.Join(err, unknown, d.file.Close()); err != nil {
		return 0, fmt.Errorf("write %s: %w", d.file.Name(), err)
	}
	return info.Size(), nil
}

func (d *diskStager) wait() error { return nil }

func (d *diskStager) abandon(files []*workpb.OutputFile) {
	d.file.Close() // ignore the error: the file may be nil or already closed
	for _, file := range files {
		d.roots.RemoveAll(filepath.Join(d.folder, file.GetAside()))
	}
}
