//go:build !linux

package sources

import "os"

// birth returns 0: a file's creation time is only read on Linux.
func birth(*os.File) int64 { return 0 }
