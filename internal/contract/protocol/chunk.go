package protocol

import "io"

// ReadChunk fills a buffer from a reader. If the reader ends first, it returns the bytes so far and io.EOF. In
// that case io.ReadFull would return io.ErrUnexpectedEOF. A broken connection gives the same error, so the caller
// could mistake truncated data for a normal end.
func ReadChunk(from io.Reader, buffer []byte) (n int, err error) {
	for n < len(buffer) && err == nil {
		var more int
		more, err = from.Read(buffer[n:])
		n += more
	}
	return n, err
}
