//go:build !linux

package output

import "os"

// startWriteback does nothing outside Linux: the kernel decides when to write a file's data to the disk.
func startWriteback(*os.File) {}
