package store

import (
	"path/filepath"

	"github.com/millrace/millrace/internal/base/fileperm"
)

// RunsPrefix is where `millrace run` keeps its jobs in the state folder. Package journal describes the objects there.
const RunsPrefix = "runs/"

// MakeStateFolder creates the state folder, and the named subfolders nested inside each other. Only this user can
// access them. It returns the absolute path of the innermost folder.
func MakeStateFolder(names ...string) (string, error) {
	path, err := fileperm.StateFolder()
	if err != nil {
		return "", err
	}
	for _, name := range append([]string{"."}, names...) {
		path = filepath.Join(path, name)
		if err := fileperm.MakePrivateFolder(path); err != nil {
			return "", err
		}
	}
	return filepath.Abs(path)
}
