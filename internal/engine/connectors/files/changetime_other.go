//go:build !linux

package files

import "io/fs"

// ctimeNanos returns 0, because a file's ctime is read only on Linux.
func ctimeNanos(fs.FileInfo) int64 { return 0 }
