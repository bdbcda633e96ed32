//go:build !unix

package sources

import "os"

// place identifies a file by its name, since there are no inodes.
func place(info os.FileInfo, _ int64) string { return info.Name() }
