//go:build cgo

// Package startup opens DuckDB's databases, and decides their initial settings. It imports little, so that
// a command can open the first database while Go initializes the other packages.
package startup

import (
	"errors"
	"fmt"
	"sync"

	bindings "github.com/duckdb/duckdb-go-bindings"
)

// settings are the initial settings of every database.
var settings = map[string]string{
	"threads":                      "1",
	"temp_directory":               "",
	"autoinstall_known_extensions": "false",
	"autoload_known_extensions":    "false",
	"allow_community_extensions":   "false",
	"allow_persistent_secrets":     "false",
	"enable_external_file_cache":   "false",
}

// ahead holds the result of OpenAhead until Open takes it: a function that waits until the database is open.
var ahead = make(chan func() (bindings.Database, error), 1)

// OpenAhead opens the database for the next Open in the background. It does nothing if an earlier call's database
// is still unused.
func OpenAhead() {
	opened := sync.OnceValues(open)
	select {
	case ahead <- opened:
		go opened()
	default:
	}
}

// Open returns an unused database in memory, which the caller closes.
func Open() (bindings.Database, error) {
	select {
	case opened := <-ahead:
		return opened()
	default:
		return open()
	}
}

func open() (db bindings.Database, err error) {
	var config bindings.Config
	if bindings.CreateConfig(&config) == bindings.StateError {
		return db, errors.New("DuckDB gave no configuration")
	}
	defer bindings.DestroyConfig(&config)
	for name, value := range settings {
		if bindings.SetConfig(config, name, value) == bindings.StateError {
			return db, fmt.Errorf("DuckDB does not take %s = %s", name, value)
		}
	}
	var message string
	if bindings.OpenExt(":memory:", &db, config, &message) == bindings.StateError {
		return db, errors.New(message)
	}
	return db, nil
}
