// Package service is the part that the programs small and full share. They differ only in their drivers.
package service

import (
	"context"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/millrace/millrace/worker"
)

type sale struct {
	Item  string `json:"item"`
	Cents int64  `json:"cents"`
}

func shout(_ context.Context, line string, emit func(string)) error {
	emit(strings.ToUpper(line))
	return nil
}

func double(_ context.Context, s sale, emit func(sale)) error {
	emit(sale{s.Item, 2 * s.Cents})
	return nil
}

// Run runs a worker. The program's arguments are the address to join, and the data roots.
func Run(config worker.Config) {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	config.Join = os.Args[1:2]
	config.DataRoots = os.Args[2:]
	if err := worker.Run(ctx, config, worker.Map("shout", shout), worker.Map("double", double)); err != nil {
		log.Fatal(err)
	}
}
