//go:build !linux

package sources

import "os"

// fileCreationTime returns 0: a file's creation time is only read on Linux.
func fileCreationTime(*os.File) int64 { return 0 }
