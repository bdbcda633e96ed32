package python

import (
	"cmp"
	"os"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Results can't be written as they arrive, for two reasons. A call may yield some results and then fail, so only the
// end of the response shows which are valid. In addition, the goroutine that reads from the process must never wait for
// a slow output. It therefore collects each request's results in a resultBuffer. Once the response is complete, that
// buffer becomes the session's pendingResults, which flushResults converts and writes.

// initDeclaredSchema prepares the conversion of the function's results.
func (s *callSession) initDeclaredSchema() (err error) {
	if len(s.declaredColumns) > 0 {
		s.declaredSchema, err = newDeclaredSchema(s.declaredColumns, s.attempt.TimeZone)
	}
	return err
}

// flushResults writes the results of the finished calls to the output.
func (s *callSession) flushResults() error {
	results := s.pendingResults
	s.pendingResults = nil
	if results == nil {
		return nil
	}
	defer results.close()
	s.argumentSchema = results.argumentSchema
	s.maskedColumns = results.maskedColumns
	write := s.writeResults
	if s.takesGroups() {
		write = s.writeGroupResults
	}
	if err := results.forEachValidChunk(write); err != nil {
		return err
	}
	if s.merger != nil && len(s.merger.queuedRecords) > 0 {
		return errResultCountMismatch
	}
	return nil
}

// finishResults runs after the last call of a successful batch. It ensures that the next step learns the declared
// or kept columns, even if there were no results.
func (s *callSession) finishResults() error {
	if err := s.flushResults(); err != nil {
		return err
	}
	if s.keepsEmptyColumns && s.merger != nil && s.finishedRecordCount == 0 {
		return s.merger.writeEmptyBatch(cmp.Or(s.inputSchema, format.ToArrowSchema(s.in.Columns)), s.declaredColumns)
	}
	if s.declaredSchema == nil {
		return nil
	}
	return s.out.WriteRecords(processor.NewEmptyBatch(s.declaredSchema.schema))
}

func (s *callSession) discardPendingResults() {
	if s.pendingResults != nil {
		s.pendingResults.close()
	}
}

// spillThresholdBytes is how many bytes of pending results are held in memory.
const spillThresholdBytes = 16 << 20

// createSpillFile creates a file for pending results.
func createSpillFile(tempDir func() (string, error)) (*os.File, error) {
	folder, err := tempDir()
	if err != nil {
		return nil, err
	}
	return os.CreateTemp(folder, "results")
}

// resultBuffer buffers the results of one request until the end of the response specifies how many bytes are valid.
// Anything beyond spillThresholdBytes goes to a file.
type resultBuffer struct {
	tempDir           func() (string, error)
	reportSpilled     func(bytes int64) // see Attempt.ReportSpilledOutput
	argumentSchema    *arrow.Schema     // the schema of the request's records; nil for lines
	maskedColumns     [][]string        // for each call, the input columns passed as masked numpy arrays; nil if there are none
	inMemoryChunks    [][]byte
	spillFile         *os.File
	spilledChunkSizes []int // the size of each chunk in the file
	totalBytes        int64
	validBytes        int64 // bytes that come from calls that succeeded
	err               error
}

// addChunk appends a chunk of results. An error is saved for forEachValidChunk to return.
func (b *resultBuffer) addChunk(chunk []byte) {
	b.totalBytes += int64(len(chunk))
	if b.totalBytes <= spillThresholdBytes {
		b.inMemoryChunks = append(b.inMemoryChunks, chunk)
		return
	}
	if b.reportSpilled != nil {
		b.reportSpilled(b.totalBytes)
	}
	if b.spillFile == nil && b.err == nil {
		b.spillFile, b.err = createSpillFile(b.tempDir)
	}
	if b.err == nil {
		_, b.err = b.spillFile.Write(chunk)
		b.spilledChunkSizes = append(b.spilledChunkSizes, len(chunk))
	}
}

// forEachValidChunk calls f with each buffered chunk of the results. It omits the bytes that don't come from successful
// calls.
func (b *resultBuffer) forEachValidChunk(f func(chunk []byte) error) error {
	if b.err != nil {
		return b.err
	}

	left := b.validBytes
	for i := 0; i < len(b.inMemoryChunks) && left > 0; i++ {
		chunk := b.inMemoryChunks[i]
		if err := f(chunk[:min(int64(len(chunk)), left)]); err != nil {
			return err
		}
		left -= int64(len(chunk))
	}

	offset := int64(0)
	for i := 0; i < len(b.spilledChunkSizes) && left > 0; i++ {
		chunk := make([]byte, b.spilledChunkSizes[i])
		if _, err := b.spillFile.ReadAt(chunk, offset); err != nil {
			return err
		}
		if err := f(chunk[:min(int64(len(chunk)), left)]); err != nil {
			return err
		}
		offset += int64(len(chunk))
		left -= int64(len(chunk))
	}
	return nil
}

func (b *resultBuffer) close() {
	if b.spillFile != nil {
		b.spillFile.Close()
		os.Remove(b.spillFile.Name())
	}
}
