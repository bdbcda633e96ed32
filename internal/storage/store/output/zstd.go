package output

import (
	"bytes"
	"sync"

	"github.com/klauspost/compress/zstd"
)

// encoders is a pool of Zstandard encoders. Zstandard is slower than S2 or LZ4 even at its fastest level, but it
// also entropy-codes single bytes. That halves the size of digits and hashes, which S2 and LZ4 don't compress.
var encoders = sync.Pool{New: func() any {
	return must(zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithAllLitEntropyCompression(true),
		zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(pieceBytes), zstd.WithEncoderCRC(false)))
}}

// decoder decompresses pieces. It limits its output to the capacity of the destination buffer.
var decoder = must(zstd.NewReader(
	nil, zstd.WithDecoderConcurrency(0), zstd.WithDecoderMaxMemory(pieceBytes), zstd.WithDecodeAllCapLimit(true),
))

// compress appends compressed content to b.
func compress(b, content []byte) []byte {
	encoder := encoders.Get().(*zstd.Encoder)
	to := bytes.NewBuffer(b)
	defer encoders.Put(encoder)
	encoder.Reset(to)
	must(encoder.Write(content))
	return must(to, encoder.Close()).Bytes()
}

// must returns value, and panics if err is not nil. It wraps zstd calls that can't fail, because their options are
// constant and they write to memory.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
