package server

import "os"

// The ballast is allocated in many pieces. If any part of an allocation reuses freed memory, the runtime zeroes
// the whole allocation, which would make it resident.
const ballastPieces, pieceBytes = 64, 1 << 20

// ballast returns memory that is never touched, and so uses no RAM. It raises the garbage
// collector's goal: a coordinator has a small heap and allocates fast, and would otherwise collect
// many times a second. It returns nil if GOGC is set.
func ballast() (pieces [][]byte) {
	if os.Getenv("GOGC") != "" {
		return nil
	}
	for range ballastPieces {
		pieces = append(pieces, make([]byte, pieceBytes))
	}
	return pieces
}
