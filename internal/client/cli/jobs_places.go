package cli

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"slices"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/journal"
)

// places looks up jobs in two places: this machine's journals of past runs, and a cluster. The same gRPC service
// gives access to both, so a command uses a connection in either case.
type places struct {
	app         *app
	client      *clientOptions
	namedServer bool   // --server is on the command line, so local runs are ignored
	hasServer   bool   // --server or its setting has a value
	store       string // from --store; if set, the cluster is ignored
	wantsLive   bool   // the command is in changesLiveJob

	journals *journal.Store // this machine's journals of past runs; nil if there are none
	conn     *connection    // nil until the cluster is needed

	sawReceipt bool // listRuns has come across a job that was submitted to a cluster
}

// inPlaces makes cmd a command that works on both local runs and a cluster's jobs, and returns cmd.
func (a *app) inPlaces(cmd *cobra.Command, do func(ctx context.Context, p *places, args []string) error) *cobra.Command {
	cmd.Flags().String("store", "", "look for jobs in this `folder` or bucket URL, as given to millrace run --store")
	addClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		p, err := a.openPlaces(cmd.Context(), cmd)
		if err != nil {
			return err
		}
		defer p.close()
		ctx := cmd.Context()
		if waitsForJob(cmd) {
			ctx = api.WithRetryTimeout(ctx, api.RetryForever)
		}
		return do(ctx, p, args)
	}
	return cmd
}

// waitsForJob reports whether a command waits until its job ends, and should therefore also wait out an outage.
func waitsForJob(cmd *cobra.Command) bool {
	isSet := func(flag string) bool { return cmd.Flag(flag) != nil && cmd.Flag(flag).Value.String() == "true" }
	switch cmd.Name() {
	case "result":
		return true
	case "logs":
		return isSet("follow")
	case retryName:
		return !isSet("no-wait")
	}
	return isSet("watch") || isSet("wait")
}

// onJob is inPlaces for a command whose first argument is a job. The function gets the job's ID in its place.
func (a *app) onJob(cmd *cobra.Command, do func(ctx context.Context, conn *connection, args []string) error) *cobra.Command {
	return a.inPlaces(cmd, func(ctx context.Context, p *places, args []string) error {
		return p.withJob(ctx, args[0], func(conn *connection, id string) error {
			return do(ctx, conn, append([]string{id}, args[1:]...))
		})
	})
}

// openPlaces opens the places that cmd's flags select. A command that has no --store flag uses only the cluster.
func (a *app) openPlaces(ctx context.Context, cmd *cobra.Command) (*places, error) {
	p := &places{app: a, client: clientOptionsOf(cmd), namedServer: cmd.Flags().Changed("server")}
	p.hasServer = p.client.server != ""
	p.wantsLive = slices.Contains(changesLiveJob, cmd.Name())
	if cmd.Flag("store") == nil {
		return p, nil
	}
	p.store = cmd.Flag("store").Value.String()
	if p.store != "" && p.namedServer {
		return nil, usage("--store has the jobs of millrace run, and --server those of a cluster: give only one")
	}
	switch journals, err := journal.Existing(ctx, p.store); {
	case err == nil:
		p.journals = journals
	case p.store != "" && errors.Is(err, fs.ErrNotExist):
		return nil, failed(fmt.Errorf("--store %s has no jobs of millrace run; for those of a coordinator, use --server", location.Redacted(p.store)))
	case p.store != "":
		return nil, failed(fmt.Errorf("--store: %w", err))
	// Only log the error, because a user without a home folder can still use a cluster.
	case !errors.Is(err, fs.ErrNotExist):
		a.logger(a.stderr).Info("the runs of this machine can't be read", "error", err)
	}
	return p, nil
}

func (p *places) close() {
	if p.journals != nil {
		p.journals.Close()
	}
	if p.conn != nil {
		p.conn.Close()
	}
}

// cluster returns the connection to the cluster.
func (p *places) cluster(ctx context.Context) (_ *connection, err error) {
	if p.store != "" {
		return nil, usage("--store needs the ID of a job: millrace list --store shows them")
	}
	if p.conn == nil {
		p.conn, err = p.app.connect(ctx, p.client)
	}
	return p.conn, err
}

// localID matches the ID of a local run. The IDs of a cluster's jobs are shorter.
var localID = regexp.MustCompile(`^[a-z0-9]{8}-1$`)

// find returns this machine's journal of a job. For a cluster's job, that journal is the receipt that `submit`
// saved. It returns nil if the job belongs to a cluster and was submitted from another machine.
func (p *places) find(ctx context.Context, id string) (found *journal.Journal, err error) {
	err = journal.ErrNotFound
	if p.journals != nil {
		found, err = p.journals.Find(ctx, id)
	}
	switch {
	case err == nil && p.namedServer && isRun(found):
		return nil, nil
	case err == nil:
		return found, nil
	case p.namedServer, p.store == "" && !localID.MatchString(id):
		return nil, nil
	case errors.Is(err, journal.ErrNotFound):
		err = fmt.Errorf("there is no job %s: it was removed, has expired, or ran with another --store or on another machine; millrace list shows the jobs", id)
	}
	return nil, failed(err)
}

// isRun reports whether a journal belongs to a local job of `millrace run`, and not to a cluster's job. The journal
// may be nil.
func isRun(found *journal.Journal) bool { return found != nil && found.GetServer() == "" }

// withJob calls a function with a job's ID, and with the connection that serves it. The word is the job's ID, name
// or key.
func (p *places) withJob(ctx context.Context, word string, do func(conn *connection, id string) error) error {
	id, err := p.idOf(ctx, word)
	if err != nil {
		return err
	}
	found, err := p.find(ctx, id)
	if err != nil {
		return err
	}
	if !isRun(found) {
		conn, err := p.cluster(ctx)
		if err != nil {
			return err
		}
		conn.journal = found
		return do(conn, id)
	}
	client, disconnect, err := found.Connect(ctx)
	if err != nil {
		return failed(err)
	}
	defer disconnect()
	return do(&connection{Client: client, journal: found, store: location.Redacted(p.store)}, id)
}
