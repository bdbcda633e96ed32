package format

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Text becomes records in three steps:
//
//  1. readChunks reads the input's parts (files, or ranges of files) as blocks of whole records, and collects the
//     blocks in chunks of about chunkBytes, so that small files share a chunk.
//  2. A textreader.Decoder converts each chunk to one or more record batches. With several threads, chunks are
//     converted concurrently, but their batches keep the input's order.
//  3. DecodeText reports each batch's bad records, warnings and progress on the caller's goroutine, and yields it.

// chunkBytes is how much text a thread converts at a time. It fits a processor's cache.
const chunkBytes = 512 << 10

// minChunkBytes is the size of the first chunks of an input whose batch may end soon.
const minChunkBytes = 8 << 10

// DecodeText converts the text of an input into record batches, in source order. Each batch implements
// processor.RowLocator, and has at least one row. A record that is too long causes a failure of class FATAL.
func DecodeText(ctx context.Context, in processor.Input, r ReadRequest) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		options, err := r.decoderOptions(in)
		if err != nil {
			yield(nil, err)
			return
		}

		decode := decodeSequentially
		if r.Threads > 1 {
			decode = r.decodeInParallel
		}
		for result := range decode(options, r.readChunks(ctx, in, &options.Dialect)) {
			if result.err != nil {
				yield(nil, result.err)
				return
			}
			if err := r.reportBatch(ctx, in, result); err != nil {
				yield(nil, err)
				return
			}
			if result.batch.NumRows() > 0 && !yield(result.batch, nil) {
				return
			}
			if r.ReuseBuffers {
				result.batch.Recycle()
			}
		}
	}
}

// reportBatch passes a decoded batch's counts, bad records and notes to the request's callbacks.
func (r ReadRequest) reportBatch(ctx context.Context, in processor.Input, d decodeResult) error {
	onBadRecord := r.OnBadRecord
	if onBadRecord == nil {
		onBadRecord = failOnBadRecord
	}
	for _, bad := range d.batch.BadRecords {
		record := &processor.BadRecord{
			File: bad.File, Offset: bad.Offset, Record: bad.Record, Reason: reasonWithStreamHint(in, bad), Cause: bad.Err,
		}
		if in.IgnoresBadRecord != nil && in.IgnoresBadRecord(record) {
			continue
		}
		if err := onBadRecord(record); err != nil {
			return cmp.Or(checkCompressedFile(ctx, in, bad.File), err)
		}
	}

	if r.OnNote != nil {
		r.warnAboutAlteredRows(d.batch)
	}
	if r.OnProgress != nil {
		r.OnProgress(d.batch.NumRows()+int64(len(d.batch.BadRecords)), d.inputBytes)
	}
	return nil
}

// warnAboutAlteredRows warns if the rows of a batch may differ from their text, as when surplus fields were dropped.
func (r ReadRequest) warnAboutAlteredRows(batch *textreader.Batch) {
	if batch.DroppedSurplusFields {
		r.OnNote(note.SurplusFields.New())
	}
	for _, name := range batch.ColumnsWithDroppedNanos {
		r.OnNote(note.ChangedOnRead.New("column", protocol.Truncate(name, maxNameBytesInNote),
			"change", "has nanoseconds, and is read in microseconds; to keep them, declare TIMESTAMP_NS with --types"))
	}
}

// maxNameBytesInNote is the maximum length of a column's name in a note.
const maxNameBytesInNote = 256

// maxCorruptionCheckBytes is how much text is read from a compressed file to check whether the file is damaged.
const maxCorruptionCheckBytes = 256 << 20

// checkCompressedFile checks whether a compressed file is damaged, and returns the error if so. Damage first shows up
// as bad records, and only the checksum at the end of the file reveals the cause.
func checkCompressedFile(ctx context.Context, in processor.Input, file string) error {
	i := slices.IndexFunc(in.Parts, func(p processor.Part) bool { return p.Name == file && p.IsCompressed })
	if i < 0 {
		return nil
	}
	text, err := in.Parts[i].OpenText(ctx)
	if err != nil {
		return nil
	}
	defer text.Close()
	_, err = io.Copy(io.Discard, io.LimitReader(text, maxCorruptionCheckBytes))
	return err
}

// textChunk is the text that one thread converts at a time: a block of a large file, or several
// small files.
type textChunk struct {
	buffer     *[chunkBytes]byte
	maxBytes   int // the bytes of the buffer that may be used
	usedBytes  int // the bytes of the buffer that are in use
	blocks     []textreader.Block
	blockFiles []*textreader.File // one for each block
	inputBytes int64              // the input bytes, for progress reports
	err        error              // if set, the input ends with this error after these blocks
}

var chunkBufferPool = sync.Pool{New: func() any { return new([chunkBytes]byte) }}

// newTextChunk returns the chunk that follows the given number of bytes of the input.
func newTextChunk(in processor.Input, passedOnBytes int64) *textChunk {
	c := &textChunk{buffer: chunkBufferPool.Get().(*[chunkBytes]byte), maxBytes: chunkBytes}
	if in.MayEndSoon {
		c.maxBytes = int(min(processor.ReadAheadLimit(passedOnBytes, minChunkBytes), chunkBytes))
	}
	return c
}

// readChunks reads the parts of an input, and yields their text in chunks.
func (r ReadRequest) readChunks(ctx context.Context, in processor.Input, dialect *textreader.Dialect) iter.Seq[*textChunk] {
	return func(yield func(*textChunk) bool) {
		var passedOnBytes int64
		c := newTextChunk(in, passedOnBytes)
		freeSpace := func() []byte { return c.buffer[c.usedBytes:c.maxBytes] }
		kafkaColumns := KafkaMetadataNames(r.Columns)
		for _, part := range in.Parts {
			file := r.toDecoderFile(part)
			uncountedBytes := part.EstimatedBytes
			for block, err := range ReadTextBlocks(ctx, part, dialect, freeSpace, kafkaColumns...) {
				c.err = err
				if err != nil {
					yield(c)
					return
				}

				counted := int64(len(block.Text))
				// Count at most the part's stored size, because compressed text is larger once it is decompressed.
				if part.EstimatedBytes > 0 {
					counted = min(counted, uncountedBytes)
					uncountedBytes -= counted
				}
				c.blocks = append(c.blocks, block)
				c.blockFiles = append(c.blockFiles, file)
				c.usedBytes += len(block.Text)
				c.inputBytes += counted

				// A chunk is complete at three quarters of its buffer, because the rest would only hold a small block.
				if c.usedBytes < c.maxBytes*3/4 {
					continue
				}
				passedOnBytes += int64(c.usedBytes)
				if !yield(c) {
					return
				}
				c = newTextChunk(in, passedOnBytes)
			}
			c.inputBytes += uncountedBytes
		}
		yield(c)
	}
}

// ReadTextBlocks reads the text of a part as blocks of whole records. It calls buffer to get the memory for each block.
// A record that is too long causes a failure of class FATAL. For a Kafka part, kafkaColumns names the metadata columns
// to fetch.
func ReadTextBlocks(
	ctx context.Context, part processor.Part, dialect *textreader.Dialect, buffer func() []byte, kafkaColumns ...string,
) iter.Seq2[textreader.Block, error] {
	if part.FetchMessages != nil {
		return fetchMessageBlocks(ctx, part, dialect.MaxRecordBytes, kafkaColumns, buffer)
	}
	return func(yield func(textreader.Block, error) bool) {
		text, start, err := OpenPartText(ctx, part)
		if err != nil {
			yield(textreader.Block{}, err)
			return
		}
		defer text.Close()
		if hasKafkaMessages(part) {
			yieldMessageBlocks(ctx, text, part.Messages, buffer, yield)
			return
		}

		for scanner := textreader.NewScanner(dialect, text, start); ; {
			block, err := scanner.Next(buffer())
			if err == io.EOF {
				return
			}
			if err = cmp.Or(WrapScanError(err, part.Name), ctx.Err()); !yield(block, err) || err != nil {
				return
			}
		}
	}
}

// WrapScanError turns a *textreader.RecordTooLongError or a *textreader.MalformedJSONError into a failure that names
// the file. The file name may be empty. Other errors are returned unchanged.
func WrapScanError(err error, file string) error {
	if file != "" {
		file += ": "
	}
	if broken, ok := errors.AsType[*textreader.MalformedJSONError](err); ok {
		return processor.Fatal("%s%v", file, broken)
	}
	long, ok := errors.AsType[*textreader.RecordTooLongError](err)
	if !ok {
		return err
	}
	return processor.Fatal("%s%v: if the format is right, raise the job's source.max_record_bytes", file, long)
}

// decodeResult is a batch, or the error that ends the input.
type decodeResult struct {
	batch      *textreader.Batch
	inputBytes int64 // the input bytes, for progress reports
	err        error
}

// decode converts a chunk, and yields the resulting batches. It returns false as soon as yield returns false.
func (c *textChunk) decode(decoder *textreader.Decoder, yield func(decodeResult) bool) bool {
	defer chunkBufferPool.Put(c.buffer)
	for i, block := range c.blocks {
		// AddBlock returns the text that didn't fit into the decoder's current batch.
		for block = decoder.AddBlock(block, c.blockFiles[i]); len(block.Text) > 0; block = decoder.AddBlock(block, c.blockFiles[i]) {
			if !yield(decodeResult{batch: decoder.TakeBatch()}) {
				return false
			}
		}
	}

	if !yield(decodeResult{batch: decoder.TakeBatch(), inputBytes: c.inputBytes}) {
		return false
	}
	return c.err == nil || yield(decodeResult{err: c.err})
}

func decodeSequentially(options textreader.DecoderOptions, chunks iter.Seq[*textChunk]) iter.Seq[decodeResult] {
	return func(yield func(decodeResult) bool) {
		decoder := textreader.NewDecoder(options)
		for c := range chunks {
			if !c.decode(decoder, yield) {
				return
			}
		}
	}
}

// decodeInParallel converts as many chunks at once as there are threads, and keeps their order.
//
// One goroutine reads the chunks. For each, it queues a channel for the results in ordered, waits for an idle decoder,
// and starts the conversion. The caller drains these channels one after another. If it returns early, closing stop
// unblocks all goroutines, so stop must be closed before the wait for them.
func (r ReadRequest) decodeInParallel(options textreader.DecoderOptions, chunks iter.Seq[*textChunk]) iter.Seq[decodeResult] {
	return func(yield func(decodeResult) bool) {
		var running sync.WaitGroup
		defer running.Wait()
		stop := make(chan struct{})
		defer close(stop)

		idle := make(chan *textreader.Decoder, r.Threads)
		ordered := make(chan chan decodeResult, 2*r.Threads)
		for range r.Threads {
			idle <- textreader.NewDecoder(options)
		}

		running.Go(func() {
			defer close(ordered)
			for c := range chunks {
				results := make(chan decodeResult, 1)
				if !sendUnlessStopped(ordered, results, stop) {
					return
				}
				decoder := <-idle
				running.Go(func() {
					defer func() {
						// Turn a panic into an error, so that a bug fails the batch instead of crashing the
						// worker.
						if p := recover(); p != nil {
							sendUnlessStopped(results, decodeResult{err: fmt.Errorf("the text reader panicked: %v", p)}, stop)
						}
						close(results)
						idle <- decoder
					}()
					c.decode(decoder, func(d decodeResult) bool { return sendUnlessStopped(results, d, stop) })
				})
			}
		})

		for results := range ordered {
			for d := range results {
				if !yield(d) {
					return
				}
			}
		}
	}
}

// sendUnlessStopped sends an item, unless stop is closed first.
func sendUnlessStopped[T any](to chan<- T, item T, stop <-chan struct{}) bool {
	select {
	case to <- item:
		return true
	case <-stop:
		return false
	}
}
