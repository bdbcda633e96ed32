package worker_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"

	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/worker"
)

// runAndPrint runs f in an embedded cluster, and prints the result and the dead letters. The parameter lines holds the
// text of a job file, without its stages.
func runAndPrint(f worker.Function, lines ...string) {
	ctx := context.Background()
	jobFile := strings.Join(lines, "\n") + "\nstages: [{function: " + f.Name() + "}]"
	spec := must.Get(jobspec.ParseJob([]byte(jobFile), "job.yaml"))

	folder := must.Get(os.MkdirTemp("", "millrace-example-"))
	defer os.RemoveAll(folder)
	cluster := must.Get(embedded.Start(embedded.Config{
		Slots: 2, MemoryBytes: 256 << 20, TempDir: folder, Functions: must.Get(function.NewRegistry(f)), Logger: slog.New(slog.DiscardHandler),
	}))
	defer cluster.Close()

	job := must.Get(cluster.Client.Submit(ctx, spec, ""))
	result := must.Get(cluster.Client.Result(ctx, job.GetId()))
	defer result.Close()
	must.Get(io.Copy(os.Stdout, result))
	for letter, err := range cluster.Client.DeadLetters(ctx, job.GetId()) {
		letter = must.Get(letter, err)
		fmt.Printf("dead-lettered %q: %s\n", letter.GetRecord(), letter.GetFailure().GetMessage())
	}
}
