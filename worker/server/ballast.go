package server

import "os"

// These constants limit the heap ballast, so that it stays well below the process's memory limit. It has at most
// maxBallastBytes bytes, and at most 1/ballastMemoryDivisor of the memory for batches.
const (
	maxBallastBytes      = 64 << 20
	ballastMemoryDivisor = 16
	// The ballast is allocated in many chunks. If any part of an allocation reuses freed memory, the runtime
	// zeroes the whole allocation, which makes it use physical memory.
	ballastChunkCount = 64
)

// allocateHeapBallast allocates unused memory, to make garbage collections less frequent. The memory is never touched,
// so it takes no physical pages. With many small batches, the live heap is tiny compared with the garbage, and the
// collector would otherwise run many times a second. It returns nil if the operator has set GOGC.
func (c *Config) allocateHeapBallast() (chunks [][]byte) {
	if os.Getenv("GOGC") != "" {
		return nil
	}

	ballastBytes := min(maxBallastBytes, c.MemoryBytes/ballastMemoryDivisor)
	for range ballastChunkCount {
		chunks = append(chunks, make([]byte, ballastBytes/ballastChunkCount))
	}
	return chunks
}
