package fileperm

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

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
	if _, err := StatOwned(state); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", fmt.Errorf("the state folder (XDG_STATE_HOME): %w", err)
	}
	return state, nil
}
