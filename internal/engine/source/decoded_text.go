package source

import (
	"cmp"
	"context"
	"io"
	"slices"

	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file lets a reader enter a text file whose positions are record numbers, without decoding the file from its
// start. The DecodedCache has three things for that purpose:
//
//   - Record starts, which give the byte offset at which an earlier split began. A reader counts records from there.
//   - Chunks of the decoded text, for the part that earlier splits have read ahead.
//   - Decoders, which stay where they last stopped. A missing chunk comes from the nearest decoder before it.
//
// Leases mostly move forward through a file, so each decoder passes over it at most once.

const (
	textChunkBytes = 128 << 10
	// maxNumberedRecordStarts is how many record starts are cached. They must reach back to the postponed retries.
	maxNumberedRecordStarts = 1024
)

// recordStart is a record's number, together with the record's offset in the decoded text.
type recordStart struct{ number, offset int64 }

type cachedRecordStart struct {
	recordStart
	key            decodedKey
	includesHeader bool // see Reader.includesHeader, which changes the numbers
}

// openCachedText is like openDecodedText, but begins at the nearest known record at or before the split's start.
func (r *Reader) openCachedText(ctx context.Context, s *workpb.Split) (*decodedText, error) {
	f := s.GetSource()
	file, err := openIfUnchanged(ctx, f, r.options)
	if err != nil {
		return nil, err
	}

	in := &cachedTextReader{ctx: ctx, reader: r, key: r.newDecodedKey(s, "text"), fragment: f, file: file}
	text := &decodedText{Reader: in, Closer: file, file: file}
	text.rememberStart = func(start recordStart) {
		r.decodedCache.addRecordStart(cachedRecordStart{start, in.key, r.includesHeader})
	}
	if start, isKnown := r.decodedCache.findRecordStart(in.key, r.includesHeader, s.GetFrom()); isKnown {
		text.start = start
		in.offset = start.offset
		return text, nil
	}

	if err = r.checkAssumedFormat(ctx, f, file); err == nil {
		err = r.skipHeader(f, text)
	}
	if err != nil {
		file.Close()
		return nil, err
	}
	return text, nil
}

// findRecordStart returns the cached start with the highest number that doesn't exceed the given one.
func (c *DecodedCache) findRecordStart(key decodedKey, includesHeader bool, number int64) (nearest recordStart, isKnown bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := len(c.recordStarts) - 1; i >= 0; i-- {
		s := &c.recordStarts[i]
		isNearer := s.number <= number && (!isKnown || s.number > nearest.number)
		if isNearer && s.includesHeader == includesHeader && s.key == key {
			nearest, isKnown = s.recordStart, true
		}
	}
	return nearest, isKnown
}

func (c *DecodedCache) addRecordStart(start cachedRecordStart) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.recordStarts = append(c.recordStarts[max(len(c.recordStarts)+1-maxNumberedRecordStarts, 0):], start)
}

// cachedTextReader reads a file's decoded text through the cache.
type cachedTextReader struct {
	ctx      context.Context
	reader   *Reader
	key      decodedKey
	fragment *workpb.Fragment
	file     File

	offset  int64  // the offset of the byte after pending
	pending []byte // the unread part of the current chunk
	err     error  // the error that follows pending
}

// Read returns the next bytes. At the end it checks that the file is unchanged.
func (t *cachedTextReader) Read(p []byte) (int, error) {
	if len(t.pending) == 0 && t.err == nil {
		t.pending, t.err = t.reader.decodedCache.readTextChunk(t)
		t.offset += int64(len(t.pending))
		if t.err == io.EOF {
			t.err = cmp.Or(checkUnchanged(t.file, t.fragment), t.err)
		}
	}
	if len(t.pending) == 0 {
		return 0, t.err
	}
	n := copy(p, t.pending)
	t.pending = t.pending[n:]
	return n, nil
}

// readTextChunk returns the text from the reader's offset to the end of the chunk that contains it. If the text ends
// there, it also returns the reason.
func (c *DecodedCache) readTextChunk(t *cachedTextReader) ([]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for t.ctx.Err() == nil {
		chunk := c.findChunk(t.key, t.offset)
		var err error
		if chunk == nil {
			d := c.nearestTextDecoder(t.key, t.offset)
			if d.idle != nil {
				c.awaitUnlocked(t.ctx, d.idle)
				continue
			}
			chunk, err = c.decodeTextChunk(d, t)
		}

		if len(chunk.text) < textChunkBytes {
			err = cmp.Or(err, io.EOF)
		}
		if t.offset < chunk.to || err != nil {
			return chunk.text[min(t.offset-chunk.from, int64(len(chunk.text))):], err
		}
	}
	return nil, context.Cause(t.ctx)
}

// textDecoder is a decoder that outlives the reader that has created it. It has no file of its own, but reads from the
// file of the reader that uses it, so that cancellation and I/O errors concern only that reader's lease.
type textDecoder struct {
	File // nil while the decoder is idle

	key      decodedKey
	text     io.Reader     // nil before the first chunk
	position int64         // the offset of the next chunk
	idle     chan struct{} // nil unless a reader is using the decoder; closed when that reader has finished
	// hasReadFailed means that the decoder may have buffered an error, which no other reader must receive.
	hasReadFailed bool
}

// ReadAt reads from the current file.
func (d *textDecoder) ReadAt(p []byte, at int64) (int, error) {
	n, err := d.File.ReadAt(p, at)
	if err != nil && err != io.EOF {
		d.hasReadFailed = true
	}
	return n, err
}

// nearestTextDecoder returns the decoder that can reach an offset with the least work, which may be a new one. The
// caller must hold mu.
func (c *DecodedCache) nearestTextDecoder(key decodedKey, offset int64) (nearest *textDecoder) {
	for _, d := range c.textDecoders {
		if d.key == key && d.position <= offset && (nearest == nil || d.position > nearest.position) {
			nearest = d
		}
	}
	if nearest == nil {
		nearest = &textDecoder{key: key}
	}

	c.dropTextDecoder(nearest)
	if len(c.textDecoders) >= c.maxDecoders {
		c.dropTextDecoder(c.textDecoders[0])
	}
	c.textDecoders = append(c.textDecoders, nearest)
	return nearest
}

func (c *DecodedCache) dropTextDecoder(dropped *textDecoder) {
	c.textDecoders = slices.DeleteFunc(c.textDecoders, func(d *textDecoder) bool { return d == dropped })
}

// decodeTextChunk decodes and caches the next chunk of an idle decoder. After an error, the result has the text before
// the error, and is not cached. The caller must hold mu.
func (c *DecodedCache) decodeTextChunk(d *textDecoder, t *cachedTextReader) (chunk *decodedChunk, err error) {
	chunk = &decodedChunk{key: d.key, from: d.position, to: d.position + textChunkBytes, sizeBytes: textChunkBytes}
	d.File = t.file
	d.idle = make(chan struct{})
	defer func() {
		close(d.idle)
		d.idle = nil
		d.File = nil
		d.position = chunk.to
		if err != nil || d.hasReadFailed || len(chunk.text) < textChunkBytes {
			c.dropTextDecoder(d)
		}
	}()

	c.runUnlocked(func() { chunk.text, err = d.decodeChunk(t.reader, t.fragment) })
	if err == nil || err == io.EOF {
		c.addChunk(chunk)
	}
	return chunk, err
}

// decodeChunk returns the next textChunkBytes of the text, or fewer and the reason.
func (d *textDecoder) decodeChunk(r *Reader, f *workpb.Fragment) ([]byte, error) {
	if d.text == nil {
		content, err := newDecompressor(borrowedFile{d}, f)
		if err != nil {
			return nil, err
		}
		d.text, err = r.normalizeText(content, f)
		if err != nil {
			return nil, err
		}
	}

	text := make([]byte, textChunkBytes)
	n, err := protocol.ReadChunk(d.text, text)
	return text[:n], err
}
