//go:build !linux

package dataroots

import "os"

// openFile opens a file for reading.
func openFile(path string) (File, error) { return openFileOrDir(os.OpenFile, path, os.O_RDONLY) }
