package store

import (
	"os"
	"path/filepath"
)

// RunsPrefix is where `millrace run --store` keeps jobs. Each folder in it is a store with one job.
// Each object next to those folders is a record about a job, made by output.Single.
const RunsPrefix = "runs/"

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
