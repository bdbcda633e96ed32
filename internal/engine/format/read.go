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

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
)

// chunkBytes is how much text a thread converts at a time. It fits a processor's cache.
const chunkBytes = 512 << 10

// Read converts the text of an input into record batches, in source order. Each batch implements processor.Placed,
// and has at least one row. A record that is too long causes a failure of class FATAL.
func Read(ctx context.Context, in processor.Input, r Request) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		options, err := r.options(in)
		if err != nil {
			yield(nil, err)
			return
		}
		r.noteNewHeaders(in)
		decode := decodeInTurn
		if r.Threads > 1 {
			decode = r.decodeInParallel
		}
		for d := range decode(options, r.chunks(ctx, in, &options.Dialect)) {
			if d.err != nil {
				yield(nil, d.err)
				return
			}
			if err := r.account(ctx, in, d); err != nil {
				yield(nil, err)
				return
			}
			if d.batch.NumRows() > 0 && !yield(d.batch, nil) {
				return
			}
			if r.Reuse {
				d.batch.Recycle()
			}
		}
	}
}

// account passes a decoded batch's counts, bad records and notes to the request's callbacks.
func (r Request) account(ctx context.Context, in processor.Input, d decoded) error {
	skip := r.Skip
	if skip == nil {
		skip = fatal
	}
	for _, bad := range d.batch.Bad {
		record := &processor.BadRecord{File: bad.File, Offset: bad.Offset, Record: bad.Record, Reason: reasonIn(in, bad), Cause: bad.Err}
		if in.Ignores != nil && in.Ignores(record) {
			continue
		}
		if err := skip(record); err != nil {
			return cmp.Or(corruption(ctx, in, bad.File), err)
		}
	}
	r.noteIgnored(d.batch.Ignored...)
	if r.Note != nil {
		r.noteChanges(d.batch)
	}
	if r.Count != nil {
		r.Count(d.batch.NumRows()+int64(len(d.batch.Bad)), d.bytes)
	}
	return nil
}

// noteChanges warns where the rows of a batch may not be what their text means.
func (r Request) noteChanges(batch *reader.Batch) {
	if batch.DroppedFields {
		r.Note(note.SurplusFields.New())
	}
	for _, file := range batch.RepeatsHeader {
		r.Note(note.RepeatedHeader.New("file", cmp.Or(file, "the input")))
	}
	for _, c := range batch.DroppedNanos {
		r.Note(note.DroppedNanoseconds.New("type", c.Type, "column", jobspec.SQLName(protocol.Clip(c.Name, notedNameBytes))))
	}
}

// notedNameBytes is the maximum length of a column's name in a note.
const notedNameBytes = 256

// corruptionBytes is how much text is read from a compressed file to check whether the file is damaged.
const corruptionBytes = 256 << 20

// corruption checks whether a compressed file is damaged, and returns the error if so. Damage first shows up as
// bad records, and only the checksum at the end of the file reveals the cause.
func corruption(ctx context.Context, in processor.Input, file string) error {
	i := slices.IndexFunc(in.Parts, func(p processor.Part) bool { return p.Name == file && p.Compressed })
	if i < 0 {
		return nil
	}
	text, err := in.Parts[i].Open(ctx)
	if err != nil {
		return nil
	}
	defer text.Close()
	_, err = io.Copy(io.Discard, io.LimitReader(text, corruptionBytes))
	return err
}

// chunk is the text that one thread converts at a time: a block of a large file, or several
// small files.
type chunk struct {
	buffer *[chunkBytes]byte
	used   int // the bytes of the buffer that are in use
	blocks []reader.Block
	files  []*reader.File // one for each block
	bytes  int64          // the input bytes, for progress reports
	err    error          // if set, the input ends with this error after these blocks
}

var chunkBuffers = sync.Pool{New: func() any { return new([chunkBytes]byte) }}

func newChunk() *chunk { return &chunk{buffer: chunkBuffers.Get().(*[chunkBytes]byte)} }

// chunks reads the parts of an input, and yields their text in chunks.
func (r Request) chunks(ctx context.Context, in processor.Input, dialect *reader.Dialect) iter.Seq[*chunk] {
	return func(yield func(*chunk) bool) {
		c := newChunk()
		envelope := EnvelopeOf(r.Columns)
		for _, part := range in.Parts {
			file := r.file(part)
			left := part.Bytes
			for block, err := range Blocks(ctx, part, dialect, func() []byte { return c.buffer[c.used:] }, envelope...) {
				c.err = err
				if err != nil {
					yield(c)
					return
				}
				counted := int64(len(block.Text))
				// Count at most the part's stored size, because compressed text is larger once it is decompressed.
				if part.Bytes > 0 {
					counted = min(counted, left)
					left -= counted
				}
				c.blocks = append(c.blocks, block)
				c.files = append(c.files, file)
				c.used += len(block.Text)
				c.bytes += counted
				if c.used < chunkBytes*3/4 {
					continue
				}
				if !yield(c) {
					return
				}
				c = newChunk()
			}
			c.bytes += left
		}
		yield(c)
	}
}

// Blocks reads the text of a part as blocks of whole records. It calls buffer to get the memory for each block. A
// record that is too long causes a failure of class FATAL. The argument envelope is passed to Part.Fetch.
func Blocks(
	ctx context.Context, part processor.Part, dialect *reader.Dialect, buffer func() []byte, envelope ...string,
) iter.Seq2[reader.Block, error] {
	if part.Fetch != nil {
		return fetchedBlocks(ctx, part, dialect.MaxRecord, envelope, buffer)
	}
	return func(yield func(reader.Block, error) bool) {
		text, start, err := Open(ctx, part)
		if err != nil {
			yield(reader.Block{}, err)
			return
		}
		defer text.Close()
		if hasMessages(part) {
			messageBlocks(ctx, text, part.Messages, buffer, yield)
			return
		}
		for scanner := reader.NewScanner(dialect, text, start); ; {
			block, err := scanner.Next(buffer())
			if err == io.EOF {
				return
			}
			if err = cmp.Or(ScanFailure(err, part.Name), ctx.Err()); !yield(block, err) || err != nil {
				return
			}
		}
	}
}

// ScanFailure turns a *reader.TooLong or a *reader.BrokenJSON into a failure that names the file. The file name
// may be empty. Other errors are returned unchanged.
func ScanFailure(err error, file string) error {
	if file != "" {
		file += ": "
	}
	if broken, ok := errors.AsType[*reader.BrokenJSON](err); ok {
		return processor.Fatal("%s%v", file, broken)
	}
	long, ok := errors.AsType[*reader.TooLong](err)
	if !ok {
		return err
	}
	return processor.Fatal("%s%v: if the format is right, raise the job's source.max_record_bytes", file, long)
}

// decoded is a batch, or the error that ends the input.
type decoded struct {
	batch *reader.Batch
	bytes int64 // the input bytes, for progress reports
	err   error
}

// decode converts a chunk, and yields the resulting batches. It returns false as soon as yield returns false.
func (c *chunk) decode(decoder *reader.Decoder, yield func(decoded) bool) bool {
	defer chunkBuffers.Put(c.buffer)
	for i, block := range c.blocks {
		for block = decoder.Add(block, c.files[i]); len(block.Text) > 0; block = decoder.Add(block, c.files[i]) {
			if !yield(decoded{batch: decoder.Take()}) {
				return false
			}
		}
	}
	return yield(decoded{batch: decoder.Take(), bytes: c.bytes}) && (c.err == nil || yield(decoded{err: c.err}))
}

func decodeInTurn(options reader.Options, chunks iter.Seq[*chunk]) iter.Seq[decoded] {
	return func(yield func(decoded) bool) {
		decoder := reader.NewDecoder(options)
		for c := range chunks {
			if !c.decode(decoder, yield) {
				return
			}
		}
	}
}

// decodeInParallel converts as many chunks at once as there are threads, and keeps their order.
func (r Request) decodeInParallel(options reader.Options, chunks iter.Seq[*chunk]) iter.Seq[decoded] {
	return func(yield func(decoded) bool) {
		var running sync.WaitGroup
		defer running.Wait()
		stop := make(chan struct{})
		defer close(stop)
		idle := make(chan *reader.Decoder, r.Threads)
		ordered := make(chan chan decoded, 2*r.Threads)
		for range r.Threads {
			idle <- reader.NewDecoder(options)
		}
		running.Go(func() {
			defer close(ordered)
			for c := range chunks {
				results := make(chan decoded, 1)
				if !send(ordered, results, stop) {
					return
				}
				decoder := <-idle
				running.Go(func() {
					defer func() {
						// Turn a panic into an error, so that a bug fails the batch instead of crashing the
						// worker.
						if p := recover(); p != nil {
							send(results, decoded{err: fmt.Errorf("the text reader panicked: %v", p)}, stop)
						}
						close(results)
						idle <- decoder
					}()
					c.decode(decoder, func(d decoded) bool { return send(results, d, stop) })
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

// send sends an item, unless stop is closed first.
func send[T any](to chan<- T, item T, stop <-chan struct{}) bool {
	select {
	case to <- item:
		return true
	case <-stop:
		return false
	}
}
