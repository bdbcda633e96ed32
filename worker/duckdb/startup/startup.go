//go:build cgo

// Package startup opens DuckDB's databases, and decides their initial settings. For `millrace run --sql`
// it opens the first one while Go initializes the other packages, which takes about as long. It imports
// little, so that it is initialized before them.
package startup

import (
	"errors"
	"fmt"
	"os"
	"runtime/debug"
	"slices"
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

// early holds a function that waits for the first database, until Open takes it.
var early = make(chan func() (bindings.Database, error), 1)

func init() {
	if slices.Contains(os.Args, "run") && slices.Contains(os.Args, "--sql") { // a wrong guess only wastes a database
		opened := sync.OnceValues(open)
		go opened()
		early <- opened
		if os.Getenv("GOGC") == "" { // a collection would take the core that opens it; the command sets its own percentage later
			debug.SetGCPercent(800)
		}
	}
}

// Open returns an unused database in memory, which the caller closes.
func Open() (bindings.Database, error) {
	select {
	case opened := <-early:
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
