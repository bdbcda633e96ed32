package server

import "os"

// The ballast is allocated in many small pieces. If any part of an allocation reuses freed memory, the runtime
// zeroes the whole allocation. With one large allocation, that would make the whole ballast resident in RAM.
const ballastChunkCount, ballastChunkBytes = 64, 1 << 20

// allocateHeapBallast allocates memory that is never touched, and so uses no RAM. Its purpose is to make garbage
// collections less frequent. A coordinator has a small heap and allocates fast, so it would otherwise collect many
// times a second. The function returns nil if GOGC is set.
func allocateHeapBallast() (chunks [][]byte) {
	if os.Getenv("GOGC") != "" {
		return nil
	}
	for range ballastChunkCount {
		chunks = append(chunks, make([]byte, ballastChunkBytes))
	}
	return chunks
}
