package cli

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

func (a *app) logsCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "logs ID", Short: "Print the standard error of a job's programs",
		Long: `Print the standard error of a job's programs. Each line starts with its worker
and batch number. Logs are kept as long as the job, even for successful batches.
Workers send new lines every second at first, and less often in long jobs.`,
		Example: "  millrace logs k3x9a-7\n  millrace logs --follow k3x9a-7\n  millrace logs --json k3x9a-7 | jq -r 'select(.batch == 12).text'",
		Args:    exactlyOne(whichJob),
	}
	follow := cmd.Flags().BoolP("follow", "f", false, "keep printing until the job ends")
	return a.connected(cmd, func(ctx context.Context, conn *connection, args []string) error {
		return a.logs(ctx, conn, args[0], *follow)
	})
}

// saidJSON is what the program of a batch has said, as JSON.
type saidJSON struct {
	Time    time.Time `json:"time"`
	Worker  string    `json:"worker"`
	Stage   string    `json:"stage"`
	Batch   uint64    `json:"batch"`
	Attempt uint32    `json:"attempt"`
	Text    string    `json:"text"`
}

func (a *app) logs(ctx context.Context, conn *connection, id string, follow bool) error {
	out := &output{to: a.stdout}
	for page, err := range conn.Logs(ctx, id, follow) {
		if err != nil {
			return conn.callError(ctx, err)
		}
		for _, e := range page.GetEntries() {
			if err := a.tellSaid(out, e); err != nil {
				return err
			}
		}
	}
	return nil
}

func (a *app) tellSaid(out io.Writer, e *pb.LogEntry) error {
	if a.json {
		return view.WriteJSONLine(out, saidJSON{e.GetTime().AsTime(), e.GetWorker(), e.GetStage(), e.GetBatch(), e.GetAttempt(), string(e.GetText())})
	}
	return writeSaid(out, e)
}

// writeSaid writes what a batch has said, a line after its worker and the batch's number.
func writeSaid(out io.Writer, e *pb.LogEntry) error {
	for line := range bytes.Lines(e.GetText()) {
		if _, err := fmt.Fprintf(out, "%s batch %d: %s\n", e.GetWorker(), e.GetBatch(), view.PlainLines(string(bytes.TrimSuffix(line, []byte("\n"))))); err != nil {
			return err
		}
	}
	return nil
}
