//go:build !unix

package store

// diskSpace returns zeros, which mean that the size of the file system is unknown.
func diskSpace(string) (available, total int64) { return 0, 0 }
