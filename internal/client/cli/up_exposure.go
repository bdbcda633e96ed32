package cli

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
)

// describeExposedPath checks whether another user's job could gain the rights of the user who runs the pool. A job
// could do so by reading the given key files, the store or the temporary files. It could also overwrite a program that
// the pool runs. The result describes the exposed path, or is empty if there is none.
func (o *upOptions) describeExposedPath(keys ...string) string {
	w := o.worker
	private := slices.Concat(keys, []string{o.coordinator.config.StoreURL, cmp.Or(w.TempDir, os.TempDir())})
	program, _ := os.Executable()

	for _, root := range w.DataRoots {
		folder, readOnly := strings.CutSuffix(root, ":ro")
		path := firstPathInFolder(folder, private...)
		if !readOnly {
			path = cmp.Or(path, firstPathInFolder(folder, program, o.launcherScriptPath))
		}
		if path != "" {
			return fmt.Sprintf("--data-root %s holds %s", root, path)
		}
	}

	othersRunPrograms := len(w.AllowCommands) > 0 || w.Owner == "" && len(w.PythonEnvs) > 0
	for _, folder := range w.Programs.ReadablePaths {
		if path := firstPathInFolder(folder, private...); path != "" && othersRunPrograms {
			return fmt.Sprintf("--allow-read %s holds %s", folder, path)
		}
	}
	return ""
}

// firstPathInFolder returns the first of the given local paths that is the folder or is inside it. It compares the
// paths both as written and with symbolic links resolved. Neither the folder nor the paths need to exist on this
// machine.
func firstPathInFolder(folder string, paths ...string) string {
	for _, path := range paths {
		if path == "" || location.IsURL(path) {
			continue
		}
		path, _ = filepath.Abs(path)
		if _, isBelow := location.RelativePath(folder, path); isBelow || isInFolder(path, folder) {
			return path
		}
	}
	return ""
}
