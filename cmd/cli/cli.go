// Package cli lets another Go program offer Millrace's command line. Such a program can add its own Go functions,
// and has the same commands as millrace:
//
//	func main() { cli.Main(worker.Keyed("words", words, add)) }
//
// This package is part of the public API.
package cli

import (
	"github.com/millrace/millrace/internal/client/cli"
	"github.com/millrace/millrace/worker"
)

// Main runs the command in os.Args and exits with its status. Jobs can use the given functions by name.
func Main(functions ...worker.Function) { cli.Main(functions...) }
