package server

import "os"

// ballastBytes is the size of the ballast.
const ballastBytes = 64 << 20

// ballast returns memory that is never touched, and so uses no RAM. It raises the garbage
// collector's goal: a coordinator has a small heap and allocates fast, and would otherwise collect
// many times a second. It returns nil if GOGC is set.
func ballast() []byte {
	if os.Getenv("GOGC") != "" {
		return nil
	}
	return make([]byte, ballastBytes)
}
