package cli

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/view"
)

func (a *app) workersCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "workers", Short: "List workers",
		Long: `List workers and their states. SESSION is the worker's connection to the
coordinator, and GOSSIP is its health as other members see it. If both show that
a worker is dead, its batches are reassigned immediately.

  ready        accepts batches
  cordoned     gets no new batches until an operator uncordons it
  draining     finishes its running batches, then exits
  quarantined  failed all its batches, and now gets one at a time
  suspected    may be dead, and gets no new batches
  away         is disconnected; its batches and outputs wait for its return
  unattached   is known to gossip, but never connected to this coordinator`,
		Example: "  millrace workers\n  millrace workers --json | jq -r '.[] | select(.state != \"ready\").name'",
		Args:    cobra.NoArgs,
	}
	wanted := cmd.Flags().Bool("wanted", false, "print only the number of workers needed to finish all jobs on time")
	return a.connected(cmd, func(ctx context.Context, conn *connection, _ []string) error {
		fleet, err := conn.Fleet(ctx)
		if err != nil {
			return conn.callError(ctx, err)
		}
		if *wanted {
			return a.tellWanted(fleet)
		}
		return a.tellWorkers(fleet.GetWorkers())
	})
}

// wantedJSON is how large the fleet should be, as JSON.
type wantedJSON struct {
	Workers uint32 `json:"workers"`
	Slots   uint32 `json:"slots"`
}

func (a *app) tellWanted(fleet *pb.ListWorkersResponse) error {
	if a.json {
		return a.printJSONLine(wantedJSON{fleet.GetWantedWorkers(), fleet.GetWantedSlots()})
	}
	return a.print("%d\n", fleet.GetWantedWorkers())
}

// workerJSON is a worker as JSON. Sizes are in bytes.
type workerJSON struct {
	Name        string            `json:"name"`
	State       string            `json:"state"`
	Reason      string            `json:"reason,omitempty"`
	Session     string            `json:"session"`
	Gossip      string            `json:"gossip"`
	Slots       uint32            `json:"slots"`
	Running     uint32            `json:"running"`
	Waiting     uint32            `json:"waiting"`
	MemoryBytes int64             `json:"memory_bytes"`
	Labels      map[string]string `json:"labels"`
	Zone        string            `json:"zone"`
	Version     string            `json:"version"`
	Processors  []string          `json:"processors"`
	DataRoots   []string          `json:"data_roots"`
	Incarnation string            `json:"incarnation"`
	Attached    *time.Time        `json:"attached,omitempty"`
	Heard       *time.Time        `json:"heard,omitempty"`
	Done        int64             `json:"done"`
	Failed      int64             `json:"failed"`
}

func viewWorker(w *pb.Worker) workerJSON {
	return workerJSON{
		Name: w.GetName(), State: api.ShortName(w.GetState()), Reason: w.GetReason(),
		Session: opinion(w.GetSessionOpinion()), Gossip: opinion(w.GetGossipOpinion()),
		Slots: w.GetSlots(), Running: w.GetRunning(), Waiting: w.GetWaiting(),
		MemoryBytes: w.GetMemoryBytes(),
		Labels:      orEmpty(w.GetLabels()), Zone: w.GetZone(), Version: w.GetVersion(),
		Processors: list(w.GetProcessors()), DataRoots: list(w.GetDataRoots()),
		Incarnation: strconv.FormatUint(w.GetIncarnation(), 10),
		Attached:    timeOf(w.GetAttached()), Heard: timeOf(w.GetHeard()),
		Done: w.GetDone(), Failed: w.GetFailed(),
	}
}

// list is a list that is [] in JSON when it is empty.
func list(texts []string) []string { return append([]string{}, texts...) }

// orEmpty is a map that is {} in JSON when it is empty.
func orEmpty(labels map[string]string) map[string]string {
	if labels == nil {
		return map[string]string{}
	}
	return labels
}

// opinion names what the session or gossip says about a worker.
func opinion(o protoreflect.Enum) string { return cmp.Or(api.ShortName(o), "none") }

func (a *app) tellWorkers(workers []*pb.Worker) error {
	if a.json {
		return a.printJSON(views(workers, viewWorker))
	}
	return a.printTable(workerTable(workers))
}

func workerTable(workers []*pb.Worker) *view.Table {
	t := &view.Table{Columns: []view.Column{
		{Title: "NAME"}, {Title: "STATE"}, {Title: "SESSION", Optional: 2}, {Title: "GOSSIP", Optional: 2},
		{Title: "SLOTS", Right: true}, {Title: "RUNNING", Right: true, Optional: 2}, {Title: "WAITING", Right: true, Optional: 5},
		{Title: "DONE", Right: true, Optional: 4}, {Title: "FAILED", Right: true, Optional: 4},
		{Title: "ZONE", Optional: 6}, {Title: "LABELS", Optional: 3}, {Title: "VERSION", Optional: 7}, {Title: "WHY", Optional: 1},
	}}
	for _, w := range workers {
		t.Add(w.GetName(), api.ShortName(w.GetState()), opinion(w.GetSessionOpinion()), opinion(w.GetGossipOpinion()),
			number(w.GetSlots()), number(w.GetRunning()), number(w.GetWaiting()),
			view.Grouped(w.GetDone()), view.Grouped(w.GetFailed()),
			w.GetZone(), labelText(w.GetLabels()), w.GetVersion(), w.GetReason())
	}
	return t
}

func number(n uint32) string { return strconv.FormatUint(uint64(n), 10) }

func labelText(labels map[string]string) string {
	words := make([]string, 0, len(labels))
	for _, name := range slices.Sorted(maps.Keys(labels)) {
		words = append(words, name+"="+labels[name])
	}
	return strings.Join(words, ",")
}

// selecting makes a command that does something to workers, by name or label.
func (a *app) selecting(use, short, long, example string, do func(context.Context, *connection, *pb.WorkerSelector) ([]*pb.Worker, error)) (*cobra.Command, *clientOptions) {
	cmd := &cobra.Command{Use: use + " [NAME…] [--label name=value]", Short: short, Long: long, Example: example}
	o := addClientFlags(cmd)
	labels := cmd.Flags().StringToStringP("label", "l", nil, "also select workers with this label, `name=value` (repeatable; all must match)")
	cmd.Flag("label").DefValue = ""
	cmd.RunE = func(cmd *cobra.Command, names []string) error {
		if len(names) == 0 && len(*labels) == 0 {
			return usage("which workers? Give their names, or select them with --label")
		}
		return a.withConnection(cmd.Context(), o, func(conn *connection) error {
			workers, err := do(cmd.Context(), conn, &pb.WorkerSelector{Names: names, Labels: *labels})
			if err != nil {
				return conn.callError(cmd.Context(), err)
			}
			if len(workers) == 0 {
				return failed(fmt.Errorf("no worker has the label %s", labelText(*labels)))
			}
			return a.tellWorkers(workers)
		})
	}
	return cmd, o
}

func (a *app) drainCommand() *cobra.Command {
	within := time.Duration(-1)
	cmd, o := a.selecting("drain", "Let workers finish their batches and exit",
		`Drain workers: they take no new batches, finish the running ones, and exit.
Batches that are still running after --within restart on other workers. The
command lists the selected workers.`,
		"  millrace drain rack7-3 rack7-4\n  millrace drain --label rack=7 --within 5m\n  millrace drain --coordinator",
		func(ctx context.Context, conn *connection, who *pb.WorkerSelector) ([]*pb.Worker, error) {
			return conn.Drain(ctx, who, within)
		})
	workers, coordinator := cmd.RunE, cmd.Flags().Bool("coordinator", false, "stop the leading coordinator and hand its jobs to a standby")
	cmd.RunE = func(cmd *cobra.Command, names []string) error {
		if !*coordinator {
			return workers(cmd, names)
		}
		if len(names) > 0 {
			return usage("--coordinator drains the leading coordinator: remove %s", strings.Join(names, " "))
		}
		return a.withConnection(cmd.Context(), o, func(conn *connection) error {
			ends, next, err := conn.DrainCoordinator(cmd.Context())
			if err != nil {
				return conn.callError(cmd.Context(), err)
			}
			return a.tellHandover(ends, next)
		})
	}
	cmd.Flags().Var(settings.Func("time", func(s string) (err error) {
		within, err = settings.Time(0)(s)
		return err
	}), "within", "how long to wait for running batches (default 30s)")
	return cmd
}

// tellHandover says which coordinator ends, and which one can take over.
func (a *app) tellHandover(ends, next string) error {
	if a.json {
		return a.printJSONLine(map[string]string{"ends": ends, "next": next})
	}
	return a.print("%s is stopping, and %s or another standby takes over\n", ends, next)
}

func (a *app) cordonCommand() *cobra.Command {
	cmd, _ := a.selecting("cordon", "Stop giving new batches to workers",
		`Stop giving new batches to workers until you uncordon them. Running batches
finish, and their outputs stay readable. A cordon applies to the worker's name,
so it survives a restart.`,
		"  millrace cordon rack7-3\n  millrace cordon --label rack=7",
		func(ctx context.Context, conn *connection, who *pb.WorkerSelector) ([]*pb.Worker, error) {
			return conn.Cordon(ctx, who)
		})
	return cmd
}

func (a *app) uncordonCommand() *cobra.Command {
	cmd, _ := a.selecting("uncordon", "Give batches to cordoned workers again", "Give batches to cordoned workers again.",
		"  millrace uncordon rack7-3",
		func(ctx context.Context, conn *connection, who *pb.WorkerSelector) ([]*pb.Worker, error) {
			return conn.Uncordon(ctx, who)
		})
	return cmd
}
