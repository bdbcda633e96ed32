//go:build !linux

package durable

import (
	"errors"
	"io/fs"
	"os"
)

// Only Linux can create a file first and name it later.

func createUnnamed(string, fs.FileMode) (*os.File, bool) { return nil, false }

func linkUnnamed(*os.File, string) error { return errors.ErrUnsupported }
