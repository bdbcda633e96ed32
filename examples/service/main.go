// Command service hosts a worker in a program of its own. Jobs can call its function shout, and use the files in the
// folders that its arguments name:
//
//	MILLRACE_TOKEN=mr1-… service /data
//
// A local cluster without TLS has no tokens, so set MILLRACE_JOIN to its gossip address instead.
package main

import (
	"context"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/millrace/millrace/worker"
)

func shout(_ context.Context, line string, emit func(string)) error {
	emit(strings.ToUpper(line))
	return nil
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	config := worker.Config{
		Token:     os.Getenv("MILLRACE_TOKEN"),
		Join:      strings.Fields(os.Getenv("MILLRACE_JOIN")),
		DataRoots: os.Args[1:],
	}
	if err := worker.Run(ctx, config, worker.Map("shout", shout)); err != nil {
		log.Fatal(err)
	}
}
