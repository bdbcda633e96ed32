//go:build !linux

package files

import "io/fs"

func ctimeNanos(fs.FileInfo) int64 { return 0 }
