package sink

import (
	"fmt"
	"os"
	"syscall"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

// This file moves large results out of the process's memory. They are written to temporary files, which are then mapped,
// so a sink reads them like any other results while the kernel can evict their pages.

// SpillFrom is like MoveFrom, but stores the content of other in temporary files in a folder.
func (r *EpochResults) SpillFrom(other *EpochResults, folder string) error {
	defer other.Release()
	if err := r.spillText(other.Text, folder); err != nil {
		return fmt.Errorf("spill the results to disk: %w", err)
	}
	if err := r.spillRecords(other.Records, folder); err != nil {
		return fmt.Errorf("spill the results to disk: %w", err)
	}
	return nil
}

// spillText appends text. Afterwards, all of r.Text is in one file.
func (r *EpochResults) spillText(text []byte, folder string) error {
	if len(text) == 0 {
		return nil
	}
	file := r.textFile
	if file == nil {
		var err error
		file, err = createSpillFile(folder)
		if err != nil {
			return err
		}
		if err := file.write(r.Text); err != nil {
			file.close()
			return err
		}
	}

	mapped, err := file.writeAndMap(text)
	if err != nil {
		if r.textFile == nil {
			file.close()
		}
		return err
	}
	r.Text = mapped
	r.textFile = file
	return nil
}

// spillRecords appends copies of the batches, whose buffers are in one file. The file is freed with the last buffer.
func (r *EpochResults) spillRecords(batches []arrow.RecordBatch, folder string) error {
	if len(batches) == 0 {
		return nil
	}
	file, err := createSpillFile(folder)
	if err != nil {
		return err
	}
	offsets := map[*memory.Buffer]int{}
	for _, batch := range batches {
		for _, column := range batch.Columns() {
			if err := file.writeBuffers(column.Data(), offsets); err != nil {
				file.close()
				return err
			}
		}
	}
	mapped, err := file.writeAndMap([]byte{0}) // an empty file can't be mapped
	if err != nil {
		file.close()
		return err
	}

	file.file.Close() // the mapping keeps the content
	whole := memory.NewBufferWithAllocator(mapped, spillFileCloser{file: file})
	defer whole.Release()
	for _, batch := range batches {
		columns := make([]arrow.Array, batch.NumCols())
		for i, column := range batch.Columns() {
			data := relocateData(column.Data(), whole, offsets)
			columns[i] = array.MakeFromData(data)
			data.Release()
			defer columns[i].Release()
		}
		r.Records = append(r.Records, array.NewRecordBatch(batch.Schema(), columns, batch.NumRows()))
	}
	return nil
}

// relocateData returns an array like data, whose buffers are the parts of whole that begin at their offsets.
func relocateData(data arrow.ArrayData, whole *memory.Buffer, offsets map[*memory.Buffer]int) *array.Data {
	buffers := make([]*memory.Buffer, len(data.Buffers()))
	for i, buffer := range data.Buffers() {
		if buffer != nil {
			buffers[i] = memory.SliceBuffer(whole, offsets[buffer], buffer.Len())
			defer buffers[i].Release()
		}
	}
	children := make([]arrow.ArrayData, len(data.Children()))
	for i, child := range data.Children() {
		children[i] = relocateData(child, whole, offsets)
		defer children[i].Release()
	}

	relocated := array.NewData(data.DataType(), data.Len(), buffers, children, data.NullN(), data.Offset())
	if data.DataType().ID() == arrow.DICTIONARY {
		dictionary := relocateData(data.Dictionary(), whole, offsets)
		defer dictionary.Release()
		relocated.SetDictionary(dictionary)
	}
	return relocated
}

// spillFile is a temporary file without a name, so that a crash leaves nothing behind.
type spillFile struct {
	file      *os.File
	folder    string
	sizeBytes int
	mapped    []byte
}

func createSpillFile(folder string) (*spillFile, error) {
	file, err := os.CreateTemp(folder, "results-")
	if err != nil {
		return nil, err
	}
	_ = os.Remove(file.Name()) // if this fails, the file is removed with the worker's folder
	return &spillFile{file: file, folder: folder}, nil
}

func (f *spillFile) write(data []byte) error {
	if _, err := f.file.WriteAt(data, int64(f.sizeBytes)); err != nil {
		return err
	}
	f.sizeBytes += len(data)
	return nil
}

// writeBuffers appends those buffers of an array that have no offset yet, and records their offsets.
func (f *spillFile) writeBuffers(data arrow.ArrayData, offsets map[*memory.Buffer]int) error {
	const alignment = 64 // as Arrow recommends
	for _, buffer := range data.Buffers() {
		if _, isWritten := offsets[buffer]; buffer == nil || isWritten {
			continue
		}
		f.sizeBytes = (f.sizeBytes + alignment - 1) / alignment * alignment
		offsets[buffer] = f.sizeBytes
		if err := f.write(buffer.Bytes()); err != nil {
			return err
		}
	}
	for _, child := range data.Children() {
		if err := f.writeBuffers(child, offsets); err != nil {
			return err
		}
	}
	if data.DataType().ID() == arrow.DICTIONARY {
		return f.writeBuffers(data.Dictionary(), offsets)
	}
	return nil
}

// writeAndMap appends data, and returns the file's whole content. On success, the previous result becomes invalid.
func (f *spillFile) writeAndMap(data []byte) ([]byte, error) {
	if err := f.write(data); err != nil {
		return nil, err
	}
	mapped, err := syscall.Mmap(int(f.file.Fd()), 0, f.sizeBytes, syscall.PROT_READ, syscall.MAP_SHARED)
	if err != nil {
		return nil, err
	}
	_ = syscall.Munmap(f.mapped) // fails only if nothing is mapped
	f.mapped = mapped
	return mapped, nil
}

// close frees the file's space. The file may be nil.
func (f *spillFile) close() {
	if f != nil {
		_ = syscall.Munmap(f.mapped) // fails only if nothing is mapped
		f.file.Close()
	}
}

// spillFileCloser is the allocator of a buffer that is a mapped file. Such a buffer never grows, so only Free is called.
type spillFileCloser struct {
	memory.Allocator
	file *spillFile
}

func (c spillFileCloser) Free([]byte) { c.file.close() }
