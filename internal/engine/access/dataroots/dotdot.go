package dataroots

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
)

// CheckDotDotAfterSymlink fails if `..` follows a symbolic link in a local path. A relative path is checked together
// with the working directory. Such a path is ambiguous: Millrace shortens link/../x to x, whereas the system goes up
// from the link's target.
func CheckDotDotAfterSymlink(path string) error {
	last := strings.LastIndex("/"+path+"/", "/../")
	if last < 0 || location.IsURL(path) {
		return nil
	}

	// Compare both interpretations of the path up to its last `..`. It is unambiguous if they name the same folder.
	parent := path[:last+len("..")]
	resolvedInfo, err := os.Stat(parent)
	if err != nil {
		return nil // nothing to compare: the path is a pattern, or doesn't exist
	}
	shortened, _ := filepath.Abs(parent)
	if shortenedInfo, err := os.Stat(shortened); err == nil && os.SameFile(resolvedInfo, shortenedInfo) {
		return nil
	}
	return fmt.Errorf("%s: `..` follows a symbolic link, and so has two meanings (the parent of the link or of its target): write the path without `..`, or first run `cd -P .` if your working directory is inside the link", path)
}
