package store

import (
	"os"
	"path/filepath"
)

// StateFolder returns the default folder for this user's persistent state,
// $XDG_STATE_HOME/millrace. It doesn't create the folder.
func StateFolder() (string, error) {
	state := os.Getenv("XDG_STATE_HOME")
	if state == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return "", err
		}
		state = filepath.Join(home, ".local", "state")
	}
	return filepath.Join(state, "millrace"), nil
}
