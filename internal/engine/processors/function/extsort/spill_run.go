package extsort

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

// runBufferBytes is the buffer size for a run, in bytes.
const runBufferBytes = 256 << 10

// spillRun is the path of a temporary file that holds a sorted stream in Arrow's IPC format. A run without rows is an
// empty file.
type spillRun string

// writeSpillRun writes the batches that fill produces to a new run.
func writeSpillRun(temp func() (string, error), fill func(out func(arrow.RecordBatch) error) error) (spillRun, error) {
	dir, err := temp()
	if err != nil {
		return "", fmt.Errorf("spill to disk: %w", err)
	}
	file, err := os.CreateTemp(dir, "run-")
	if err != nil {
		return "", fmt.Errorf("spill to disk: %w", err)
	}

	buffer := bufio.NewWriterSize(file, runBufferBytes)
	var stream *ipc.Writer
	err = fill(func(batch arrow.RecordBatch) error {
		if stream == nil {
			stream = ipc.NewWriter(buffer, ipc.WithSchema(batch.Schema()))
		}
		return stream.Write(batch)
	})

	// Close the file even after an error, and remove an incomplete run.
	if stream != nil {
		err = errors.Join(err, stream.Close())
	}
	if err = errors.Join(err, buffer.Flush(), file.Close()); err != nil {
		return "", errors.Join(fmt.Errorf("spill to disk: %w", err), os.Remove(file.Name()))
	}
	return spillRun(file.Name()), nil
}

// records reads the run.
func (r spillRun) records() processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		if err := r.read(yield); err != nil {
			yield(nil, fmt.Errorf("read spilled data: %w", err))
		}
	}
}

func (r spillRun) read(yield func(arrow.RecordBatch, error) bool) error {
	file, err := os.Open(string(r))
	if err != nil {
		return err
	}
	defer file.Close()

	buffer := bufio.NewReaderSize(file, runBufferBytes)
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
func (r spillRun) remove() { _ = os.Remove(string(r)) }
