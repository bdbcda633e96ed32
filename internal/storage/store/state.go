package store

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/millrace/millrace/internal/base/private"
)

// RunsPrefix is where `millrace run` keeps jobs. Package journal describes the objects there.
const RunsPrefix = "runs/"

// StateFolder returns the default folder for this user's persistent state, $XDG_STATE_HOME/millrace. It doesn't
// create the folder. It fails if the folder exists and belongs to another user.
func StateFolder() (string, error) {
	state := os.Getenv("XDG_STATE_HOME")
	if state == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return "", err
		}
		state = filepath.Join(home, ".local", "state")
	}
	state = filepath.Join(state, "millrace")
	if _, err := private.Stat(state); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", fmt.Errorf("the state folder (XDG_STATE_HOME): %w", err)
	}
	return state, nil
}

// MakeStateFolder creates the state folder, and the named subfolders nested inside each other. Only this user can
// access them. It returns the absolute path of the innermost folder.
func MakeStateFolder(names ...string) (string, error) {
	path, err := StateFolder()
	if err != nil {
		return "", err
	}
	for _, name := range append([]string{"."}, names...) {
		path = filepath.Join(path, name)
		if err := private.MakeFolder(path); err != nil {
			return "", err
		}
	}
	return filepath.Abs(path)
}
