package output

import (
	"bytes"
	"sync"

	"github.com/klauspost/compress/zstd"
)

// encoders is a pool of Zstandard encoders. Even its fastest level is slower than S2 or LZ4, but Zstandard also
// entropy-codes single bytes. That halves the size of digits and hashes, which S2 and LZ4 don't compress.
var encoders = sync.Pool{New: func() any {
	return must(zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithAllLitEntropyCompression(true),
		zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(pieceBytes), zstd.WithEncoderCRC(false)))
}}

// decoder writes no more than the capacity of the buffer that it gets.
var decoder = must(zstd.NewReader(nil, zstd.WithDecoderConcurrency(0), zstd.WithDecoderMaxMemory(pieceBytes), zstd.WithDecodeAllCapLimit(true)))

// compress appends compressed content to b.
func compress(b, content []byte) []byte {
	encoder, to := encoders.Get().(*zstd.Encoder), bytes.NewBuffer(b)
	defer encoders.Put(encoder)
	encoder.Reset(to)
	must(encoder.Write(content))
	return must(to, encoder.Close()).Bytes()
}

// must is for calls that can't fail: their options are constant, and they write to memory.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
