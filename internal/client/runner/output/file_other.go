//go:build !linux

package output

import (
	"errors"
	"io/fs"
	"os"
)

// Only Linux can create a file first and name it later.

func createUnnamed(string, fs.FileMode) (*os.File, bool) { return nil, false }

func linkUnnamed(*os.File, string) error { return errors.ErrUnsupported }

// startWriteback does nothing outside Linux: the kernel decides when to write a file's data to the disk.
func startWriteback(*os.File) {}
