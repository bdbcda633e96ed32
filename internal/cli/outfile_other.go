//go:build !linux

package cli

import (
	"errors"
	"io/fs"
	"os"
)

// Only Linux can create a file first and name it later.

func createUnnamed(string, fs.FileMode) (*os.File, bool) { return nil, false }

func linkUnnamed(*os.File, string) error { return errors.ErrUnsupported }

// startWriteback leaves the time of writing to the system.
func startWriteback(*os.File) {}
