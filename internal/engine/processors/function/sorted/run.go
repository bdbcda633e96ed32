package sorted

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	"github.com/millrace/millrace/internal/engine/processor"
)

// fileBuffer is the buffer size for a run, in bytes.
const fileBuffer = 256 << 10

// run is the path of a file with a sorted stream.
type run string

// writeRun writes the batches that fill produces to a new run.
func writeRun(temp func() (string, error), fill func(out func(arrow.RecordBatch) error) error) (run, error) {
	dir, err := temp()
	if err != nil {
		return "", fmt.Errorf("spill to disk: %w", err)
	}
	file, err := os.CreateTemp(dir, "run-")
	if err != nil {
		return "", fmt.Errorf("spill to disk: %w", err)
	}
	buffer := bufio.NewWriterSize(file, fileBuffer)
	var stream *ipc.Writer
	err = fill(func(batch arrow.RecordBatch) error {
		if stream == nil {
			stream = ipc.NewWriter(buffer, ipc.WithSchema(batch.Schema()))
		}
		return stream.Write(batch)
	})
	if stream != nil {
		err = errors.Join(err, stream.Close())
	}
	if err = errors.Join(err, buffer.Flush(), file.Close()); err != nil {
		return "", errors.Join(fmt.Errorf("spill to disk: %w", err), os.Remove(file.Name()))
	}
	return run(file.Name()), nil
}

// records reads the run.
func (r run) records() processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		if err := r.read(yield); err != nil {
			yield(nil, fmt.Errorf("read spilled data: %w", err))
		}
	}
}

func (r run) read(yield func(arrow.RecordBatch, error) bool) error {
	file, err := os.Open(string(r))
	if err != nil {
		return err
	}
	defer file.Close()
	buffer := bufio.NewReaderSize(file, fileBuffer)
	if _, err := buffer.Peek(1); err == io.EOF {
		return nil // an empty run
	}
	stream, err := ipc.NewReader(buffer)
	if err != nil {
		return err
	}
	defer stream.Release()
	for stream.Next() && yield(stream.RecordBatch(), nil) {
	}
	return stream.Err()
}

// remove deletes the run's file. Errors are ignored, because the file's folder is removed later anyway.
func (r run) remove() { _ = os.Remove(string(r)) }
