package output

import (
	"bytes"
	"sync"

	"github.com/klauspost/compress/zstd"
)

// Zstandard's fastest level is slower than S2 or LZ4, but it also codes single bytes. That halves digits and hashes,
// which those leave as they are.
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
