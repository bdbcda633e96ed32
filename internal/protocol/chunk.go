package protocol

import "io"

// ReadChunk fills a buffer from a reader. If the reader ends first, it returns the bytes so far and
// io.EOF. io.ReadFull would return io.ErrUnexpectedEOF then, which is also the error of a broken
// connection: its caller could take truncated data for complete.
func ReadChunk(from io.Reader, buffer []byte) (n int, err error) {
	for n < len(buffer) && err == nil {
		var more int
		more, err = from.Read(buffer[n:])
		n += more
	}
	return n, err
}
