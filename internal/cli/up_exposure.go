package cli

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/location"
)

// exposure says how another user's job could gain the rights of the pool's user: through the given keys,
// the store, temporary files, or a program that the pool runs. It is empty if none is within reach.
func (o *upOptions) exposure(keys ...string) string {
	w := o.worker
	private := slices.Concat(keys, []string{o.coordinator.config.Store, cmp.Or(w.TempDir, os.TempDir())})
	program, _ := os.Executable()
	for _, root := range w.DataRoots {
		folder, readOnly := strings.CutSuffix(root, ":ro")
		path := firstInFolder(folder, private...)
		if !readOnly {
			path = cmp.Or(path, firstInFolder(folder, program, o.script))
		}
		if path != "" {
			return fmt.Sprintf("--data-root %s holds %s", root, path)
		}
	}
	othersRunPrograms := len(w.AllowCommands) > 0 || w.Owner == "" && len(w.PythonEnvs) > 0
	for _, folder := range w.Programs.Read {
		if path := firstInFolder(folder, private...); path != "" && othersRunPrograms {
			return fmt.Sprintf("--allow-read %s holds %s", folder, path)
		}
	}
	return ""
}

// firstInFolder returns the first local path that is a folder or lies below it, by its name or through
// links. Neither needs to exist on this machine.
func firstInFolder(folder string, paths ...string) string {
	for _, path := range paths {
		if path == "" || location.IsURL(path) {
			continue
		}
		path, _ = filepath.Abs(path)
		if _, isBelow := location.Inside(folder, path); isBelow || isInFolder(path, folder) {
			return path
		}
	}
	return ""
}
