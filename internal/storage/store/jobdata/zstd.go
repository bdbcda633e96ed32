package jobdata

import (
	"bytes"
	"sync"

	"github.com/klauspost/compress/zstd"
)

// zstdEncoderPool is a pool of Zstandard encoders. Zstandard is slower than S2 or LZ4 even at its fastest level, but it
// also entropy-codes single bytes. That halves the size of digits and hashes, which S2 and LZ4 don't compress.
var zstdEncoderPool = sync.Pool{New: func() any {
	return must(zstd.NewWriter(nil,
		zstd.WithEncoderLevel(zstd.SpeedFastest),
		zstd.WithAllLitEntropyCompression(true),
		zstd.WithEncoderConcurrency(1),
		zstd.WithWindowSize(maxChunkBytes),
		zstd.WithEncoderCRC(false), // the chunk's header has a checksum
	))
}}

// zstdDecoder decompresses chunks. It limits its output to the capacity of the destination buffer.
var zstdDecoder = must(zstd.NewReader(
	nil, zstd.WithDecoderConcurrency(0), zstd.WithDecoderMaxMemory(maxChunkBytes), zstd.WithDecodeAllCapLimit(true),
))

// compressZstd appends compressed content to b.
func compressZstd(b, content []byte) []byte {
	encoder := zstdEncoderPool.Get().(*zstd.Encoder)
	defer zstdEncoderPool.Put(encoder)

	to := bytes.NewBuffer(b)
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
