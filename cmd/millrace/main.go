// Command millrace runs queries, programs and functions over many files in micro-batches. It only calls
// cli.Main, as a user's own binary does.
package main

import "github.com/millrace/millrace/cmd/cli"

func main() { cli.Main() }
