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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file writes an attempt's output into the staging folder. A fileWriter divides the encoded bytes into files and
// compresses them, and a fileStager stores them on a disk, in a bucket, or on the user's machine in `run --ssh`. Each
// file is described by an OutputFile, whose field Aside is its temporary name in the staging folder. These descriptions
// are the attempt's output, from which the commit learns which files to publish.

const writeBufferBytes = 1 << 20

// fileStager stores the files of one attempt in the staging folder. Write adds to the file that was created last.
type fileStager interface {
	io.Writer
	createFile(name string) error
	// endFile ends the current file, and returns its size in bytes.
	endFile() (int64, error)
	// waitDurable returns once all ended files are durable.
	waitDurable() error
	// abandon stops writing. Any files that it leaves are removed with the staging folder.
	abandon(files []*workpb.OutputFile)
}

// fileWriter is the AttemptWriter of an OutputFolder. It creates each file when the file's first byte is written, and
// keeps at most one file open.
type fileWriter struct {
	layout          *folderLayout
	stager          fileStager
	attemptName     string
	currentFile     *workpb.OutputFile   // describes the current file
	openFile        io.WriteCloser       // the stager, or a compressor in front of it; nil unless the current file is open
	createdFiles    []*workpb.OutputFile // all files created so far
	firstFilePrefix source.FilePrefix    // the first bytes of the first file
}

// newFileWriter starts an attempt's output. Staged files have no extension, so that a pattern such as
// out/**/*.parquet doesn't find them.
func (l *folderLayout) newFileWriter(staging fileStager, worker, attempt string) *fileWriter {
	return &fileWriter{layout: l, stager: staging, attemptName: attempt, currentFile: &workpb.OutputFile{Aside: attempt, Worker: worker}}
}

// beginFile closes the current file, so that further bytes go to a new file with the given name. If the files are
// numbered, name is only the subfolder, because the commit assigns the numbers.
func (w *fileWriter) beginFile(name string) error {
	if len(w.createdFiles) >= maxPartitions {
		return w.layout.tooManyPartitionsError()
	}
	err := w.closeFile()
	w.currentFile = &workpb.OutputFile{Aside: fmt.Sprintf("%s.%d", w.attemptName, len(w.createdFiles)), Name: name, Worker: w.currentFile.GetWorker()}
	return err
}

// Write takes encoded bytes.
func (w *fileWriter) Write(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	if err := w.ensureFileOpen(p); err != nil {
		return 0, err
	}
	if len(w.createdFiles) == 1 {
		w.firstFilePrefix.AppendUntilFull(p)
	}
	return w.openFile.Write(p)
}

// WriteRecords fails, because an earlier step must encode the records.
func (w *fileWriter) WriteRecords(arrow.RecordBatch) error {
	return processor.Fatal("records reached a file sink without an encoding")
}

// ensureFileOpen creates the file, given its first bytes.
func (w *fileWriter) ensureFileOpen(start []byte) error {
	if w.openFile != nil {
		return nil
	}
	err := w.stager.createFile(w.currentFile.GetAside())
	if err != nil {
		return fmt.Errorf("make an output file: %w", err)
	}
	w.createdFiles = append(w.createdFiles, w.currentFile)
	w.openFile, err = NewCompressingWriter(w.stager, w.nameOrExtension(), start)
	return err
}

// nameOrExtension returns the part of the current file's name that is known so far, including the extension.
func (w *fileWriter) nameOrExtension() string {
	if w.layout.namePattern != "" {
		return w.currentFile.GetName()
	}
	return w.layout.extension
}

// Misnamed returns a note if the first file's content contradicts its name, and otherwise nil.
func (w *fileWriter) Misnamed() *pb.Note {
	return source.ExtensionMismatchNote(w.nameOrExtension(), w.firstFilePrefix)
}

// closeFile ends the current file, if it is open.
func (w *fileWriter) closeFile() error {
	if w.openFile == nil {
		return nil
	}
	err := w.openFile.Close()
	w.openFile = nil
	if err != nil {
		return err
	}
	w.currentFile.Bytes, err = w.stager.endFile()
	return err
}

// NewCompressingWriter returns a writer that compresses according to the extension of path. The argument start holds
// the first bytes of the data. If these bytes show that the data is already compressed, the writer passes it on
// unchanged.
func NewCompressingWriter(to io.Writer, path string, start []byte) (io.WriteCloser, error) {
	switch kind, _ := jobspec.CutCompressionSuffix(path); {
	case kind == pb.Compression_COMPRESSION_GZIP && !bytes.HasPrefix(start, []byte("\x1f\x8b")):
		return gzip.NewWriter(to), nil
	case kind == pb.Compression_COMPRESSION_ZSTD && !bytes.HasPrefix(start, []byte("\x28\xb5\x2f\xfd")):
		return zstd.NewWriter(to)
	case kind == pb.Compression_COMPRESSION_BZIP2 && !bytes.HasPrefix(start, []byte("BZh")),
		kind == pb.Compression_COMPRESSION_XZ && !bytes.HasPrefix(start, []byte("\xfd7zXZ\x00")):
		return nil, processor.Fatal("the compression of %s is not supported: end the name in .gz or .zst", path)
	}
	return nopWriteCloser{to}, nil
}

// nopWriteCloser is a writer whose Close does nothing.
type nopWriteCloser struct{ io.Writer }

// Close does nothing.
func (nopWriteCloser) Close() error { return nil }

// Finish implements AttemptWriter.
func (w *fileWriter) Finish() (*workpb.Output, error) {
	if err := w.closeFile(); err != nil {
		w.Abandon()
		return nil, err
	}
	if err := w.stager.waitDurable(); err != nil || len(w.createdFiles) == 0 {
		w.Abandon()
		return nil, err
	}
	return EncodeOutputFiles(w.createdFiles...)
}

// EncodeOutputFiles returns the inline output that describes an attempt's files to the commit. Each description is
// prefixed with its length.
func EncodeOutputFiles(files ...*workpb.OutputFile) (*workpb.Output, error) {
	out := &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_FILES, BatchCount: 1}
	for _, file := range files {
		encoded, err := proto.Marshal(file)
		if err != nil {
			return nil, err
		}
		out.Bytes += file.GetBytes()
		out.InlineData = jobdata.AppendFrame(out.GetInlineData(), protowire.AppendBytes(nil, encoded))
	}
	out.InlineData = jobdata.AppendFrame(out.GetInlineData()) // an empty frame ends the output
	return out, nil
}

// Files returns the number of files that were written.
func (w *fileWriter) Files() int { return len(w.createdFiles) }

// Abandon implements AttemptWriter.
func (w *fileWriter) Abandon() {
	w.stager.abandon(w.createdFiles)
	w.openFile = nil
	w.createdFiles = nil
}

// Begin implements StagedTarget.
func (f *DiskFolder) Begin(ctx context.Context, worker, attempt string, splits []*workpb.Split) (AttemptWriter, error) {
	if f.sshOrigin != nil {
		return f.beginAttempt(&sshOriginStager{ctx: ctx, origin: f.sshOrigin, layout: &f.folderLayout}, worker, attempt, splits)
	}
	staging, err := f.newStager()
	if err != nil {
		return nil, err
	}
	return f.beginAttempt(staging, worker, attempt, splits)
}

// diskStager is the stager of a DiskFolder.
type diskStager struct {
	*bufio.Writer
	fsys        fileSystem
	stagingDir  string
	currentFile *os.File // the most recently created file
}

func (d *diskStager) createFile(name string) (err error) {
	d.currentFile, err = d.fsys.Create(filepath.Join(d.stagingDir, name))
	if errors.Is(err, os.ErrPermission) { // checkOwnedFolder also accepts a folder that root owns
		return fmt.Errorf("%w; %s", err, sameUserHint)
	}
	if err != nil {
		return err
	}
	if d.Writer == nil {
		d.Writer = bufio.NewWriterSize(nil, writeBufferBytes)
	}
	d.Reset(d.currentFile)
	return nil
}

func (d *diskStager) endFile() (int64, error) {
	err := errors.Join(d.Flush(), d.currentFile.Sync())
	info, statErr := d.currentFile.Stat()
	if err = errors.Join(err, statErr, d.currentFile.Close()); err != nil {
		return 0, fmt.Errorf("write %s: %w", d.currentFile.Name(), err)
	}
	return info.Size(), nil
}

func (d *diskStager) waitDurable() error { return nil }

func (d *diskStager) abandon(files []*workpb.OutputFile) {
	d.currentFile.Close() // ignore the error: the file may be nil or already closed
	for _, file := range files {
		d.fsys.RemoveAll(filepath.Join(d.stagingDir, file.GetAside()))
	}
}
