package server

import "os"

// These constants limit the heap ballast, so that it stays well below the process's memory limit. It has at most
// maxBallast bytes, and at most 1/ballastShare of the memory for batches.
const (
	maxBallast   = 64 << 20
	ballastShare = 16
	// The ballast is allocated in many pieces. If any part of an allocation reuses freed memory, the runtime
	// zeroes the whole allocation, which makes it use physical memory.
	ballastPieces = 64
)

// ballast allocates unused memory, to make garbage collections less frequent. The memory is never touched, so it
// takes no physical pages. With many small batches, the live heap is tiny compared with the garbage, and the
// collector would otherwise run many times a second. It returns nil if the operator has set GOGC.
func (c *Config) ballast() (pieces [][]byte) {
	if os.Getenv("GOGC") != "" {
		return nil
	}
	for range ballastPieces {
		pieces = append(pieces, make([]byte, min(maxBallast, c.MemoryBytes/ballastShare)/ballastPieces))
	}
	return pieces
}
