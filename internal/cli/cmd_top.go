package cli

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/view"
)

// redraw moves a terminal's cursor to its first place, and clears what follows.
const redraw = "\x1b[H\x1b[J"

func (a *app) topCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "top", Short: "Show a live view of jobs and workers",
		Long: `Show live jobs, workers and the cluster's load, and refresh until you press
Ctrl-C. In a pipe or with --json, the view is printed once.`,
		Example: "  millrace top\n  millrace top --every 5s",
		Args:    cobra.NoArgs,
	}
	every := time.Second
	cmd.Flags().Var(settings.Func("time", func(s string) (err error) {
		every, err = settings.Time(100 * time.Millisecond)(s)
		return err
	}), "every", "the refresh interval (default 1s)")
	return a.connected(cmd, func(ctx context.Context, conn *connection, _ []string) error {
		return a.top(ctx, conn, every)
	})
}

// topJSON is what there is to see, as JSON.
type topJSON struct {
	Jobs    []jobJSON    `json:"jobs"`
	Workers []workerJSON `json:"workers"`
	Wanted  uint32       `json:"wanted_workers"`
}

func (a *app) top(ctx context.Context, conn *connection, every time.Duration) error {
	look := time.NewTicker(every)
	defer look.Stop()
	for {
		jobs, fleet, err := conn.lookAround(ctx)
		switch {
		case ctx.Err() != nil && terminalWidth(a.stdout) > 0:
			return nil // that is how one leaves it
		case err != nil:
			return conn.callError(ctx, err)
		}
		width, height, err := term.GetSize(int(a.stdout.Fd()))
		if a.json || err != nil {
			return a.topOnce(jobs, fleet)
		}
		var b strings.Builder
		b.WriteString(redraw)
		if err := writeTop(&b, jobs, fleet, width, height); err != nil {
			return failed(err)
		}
		if err := a.print("%s", b.String()); err != nil {
			return err
		}
		select {
		case <-look.C:
		case <-ctx.Done():
		}
	}
}

// lookAround returns the jobs that have not ended, and the workers.
func (conn *connection) lookAround(ctx context.Context) ([]*pb.Job, *pb.ListWorkersResponse, error) {
	jobs, err := conn.Find(ctx, &pb.ListJobsRequest{Limit: maxListed, Live: true})
	if err != nil {
		return nil, nil, err
	}
	fleet, err := conn.Fleet(ctx)
	return jobs, fleet, err
}

func (a *app) topOnce(jobs []*pb.Job, fleet *pb.ListWorkersResponse) error {
	if !a.json {
		return writeTop(a.stdout, jobs, fleet, 0, 0)
	}
	return a.printJSON(topJSON{views(jobs, viewJob), views(fleet.GetWorkers(), viewWorker), fleet.GetWantedWorkers()})
}

// writeTop writes what there is to see, on a terminal of so many cells and lines; on as many
// as it takes where that is 0.
func writeTop(to io.Writer, jobs []*pb.Job, fleet *pb.ListWorkersResponse, width, height int) error {
	if _, err := fmt.Fprintf(to, "%s\n\n", fleetLine(jobs, fleet)); err != nil {
		return err
	}
	workers := fleet.GetWorkers()
	if height > 0 { // half of it for each, but what the other one does not need
		const around = 7 // titles, lines between, and the cursor's
		room := max(height-around, 2)
		forJobs := max(room/2, room-len(workers))
		jobs = jobs[:min(len(jobs), forJobs)]
		workers = workers[:min(len(workers), room-len(jobs))]
	}
	if err := jobTable(jobs, time.Now()).Write(to, width); err != nil {
		return err
	}
	if _, err := fmt.Fprintln(to); err != nil {
		return err
	}
	return workerTable(workers).Write(to, width)
}

// fleetLine says how busy the fleet is.
func fleetLine(jobs []*pb.Job, fleet *pb.ListWorkersResponse) string {
	ready, slots, running := 0, uint32(0), uint32(0)
	for _, w := range fleet.GetWorkers() {
		if w.GetState() == pb.WorkerState_WORKER_STATE_READY {
			ready++
			slots += w.GetSlots()
		}
		running += w.GetRunning()
	}
	return fmt.Sprintf("%s, %d of %s ready, %d of %s busy, %s needed in all", view.Count(int64(len(jobs)), "job", "jobs"),
		ready, view.Count(int64(len(fleet.GetWorkers())), "worker", "workers"), running, view.Count(int64(slots), "slot", "slots"),
		view.Count(int64(fleet.GetWantedWorkers()), "worker", "workers"))
}
