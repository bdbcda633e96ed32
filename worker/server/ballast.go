package server

import "os"

// The ballast has at most maxBallast bytes, and at most 1/ballastShare of the memory for batches,
// so that it stays well below the process's memory limit.
const (
	maxBallast   = 64 << 20
	ballastShare = 16
	// The ballast has many pieces, because the runtime zeroes a whole allocation if any part of it overlaps freed
	// memory.
	ballastPieces = 64
)

// ballast returns memory that raises the garbage collector's heap goal. It is never touched,
// so it uses no physical memory. With many small batches, the live heap is tiny compared with the
// garbage, and the collector would otherwise run many times a second. The ballast is nil if the
// operator has set GOGC.
func (c *Config) ballast() (pieces [][]byte) {
	if os.Getenv("GOGC") != "" {
		return nil
	}
	for range ballastPieces {
		pieces = append(pieces, make([]byte, min(maxBallast, c.MemoryBytes/ballastShare)/ballastPieces))
	}
	return pieces
}
