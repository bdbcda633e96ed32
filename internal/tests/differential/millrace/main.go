// Command millrace is the millrace binary, built with the Go functions that the random jobs call.
package main

import (
	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/internal/tests/differential"
)

func main() { cli.Main(differential.Functions()...) }
