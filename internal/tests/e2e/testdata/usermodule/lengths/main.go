// Command lengths is a user's own build of Millrace. Its function counts words by their length.
package main

import (
	"context"
	"strings"

	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/worker"
)

func lengths(_ context.Context, line string, emit func(int, int64)) error {
	for word := range strings.FieldsSeq(line) {
		emit(len(word), 1)
	}
	return nil
}

func main() {
	cli.Main(worker.Keyed("lengths", lengths, func(a, b int64) int64 { return a + b }))
}
