// Command millrace is the program with the Go functions that random jobs name.
package main

import (
	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/internal/tests/combos"
)

func main() { cli.Main(combos.Functions()...) }
