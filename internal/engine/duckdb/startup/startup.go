//go:build cgo

// Package startup opens DuckDB's databases, and decides their initial settings. It has few imports, so that a
// command can open the first database while Go is still initializing other packages.
package startup

import (
	"errors"
	"fmt"
	"sync"

	bindings "github.com/duckdb/duckdb-go-bindings"
)

// initialSettings are the initial settings of every database.
var initialSettings = map[string]string{
	"threads":                      "1",
	"temp_directory":               "",
	"autoinstall_known_extensions": "false",
	"autoload_known_extensions":    "false",
	"allow_community_extensions":   "false",
	"allow_persistent_secrets":     "false",
	"enable_external_file_cache":   "false",
}

// preopenedDB passes a database from OpenInBackground to the next Open. It holds a function that waits until the
// database is open, and then returns it.
var preopenedDB = make(chan func() (bindings.Database, error), 1)

// OpenInBackground starts opening a database in the background, so that the next call of Open returns sooner. It does
// nothing if the database from an earlier call is still unused.
func OpenInBackground() {
	opened := sync.OnceValues(openInMemory)
	select {
	case preopenedDB <- opened:
		go opened()
	default:
	}
}

// Open returns an unused database in memory, which the caller closes.
func Open() (bindings.Database, error) {
	select {
	case opened := <-preopenedDB:
		return opened()
	default:
		return openInMemory()
	}
}

func openInMemory() (db bindings.Database, err error) {
	var config bindings.Config
	if bindings.CreateConfig(&config) == bindings.StateError {
		return db, errors.New("cannot create a DuckDB configuration")
	}
	defer bindings.DestroyConfig(&config)
	for name, value := range initialSettings {
		if bindings.SetConfig(config, name, value) == bindings.StateError {
			return db, fmt.Errorf("DuckDB rejected the setting %s = %s", name, value)
		}
	}
	var message string
	if bindings.OpenExt(":memory:", &db, config, &message) == bindings.StateError {
		return db, errors.New(message)
	}
	return db, nil
}
