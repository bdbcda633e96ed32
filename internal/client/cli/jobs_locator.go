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

// jobLocator looks up jobs in two places: this machine's journals of past runs, and a cluster. The same gRPC service
// gives access to both, so a command uses a connection in either case.
type jobLocator struct {
	app                  *app
	clientOptions        *clientOptions
	hasServerFlag        bool   // --server is on the command line, so local runs are ignored
	isServerConfigured   bool   // --server or its setting has a value
	storeURL             string // from --store; if set, the cluster is ignored
	prefersUnfinishedJob bool   // the command is in commandsOnUnfinishedJobs

	journals    *journal.Store // this machine's journals of past runs; nil if there are none
	clusterConn *connection    // nil until the cluster is needed

	sawClusterSubmission bool // listLocalRuns has come across a job that was submitted to a cluster
}

// asJobLocatorCommand makes cmd a command that works on both local runs and a cluster's jobs, and returns cmd.
func (a *app) asJobLocatorCommand(cmd *cobra.Command, do func(ctx context.Context, locator *jobLocator, args []string) error) *cobra.Command {
	cmd.Flags().String("store", "", "look for jobs in this `folder` or bucket URL, as given to millrace run --store")
	addClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		locator, err := a.openJobLocator(cmd.Context(), cmd)
		if err != nil {
			return err
		}
		defer locator.close()
		ctx := cmd.Context()
		if waitsForJob(cmd) {
			ctx = api.WithRetryTimeout(ctx, api.RetryForever)
		}
		return do(ctx, locator, args)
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
	case retryCommandName:
		return !isSet("no-wait")
	}
	return isSet("watch") || isSet("wait")
}

// asSingleJobCommand is asJobLocatorCommand for a command whose first argument is a job. The function gets the job's ID in its place.
func (a *app) asSingleJobCommand(cmd *cobra.Command, do func(ctx context.Context, conn *connection, args []string) error) *cobra.Command {
	return a.asJobLocatorCommand(cmd, func(ctx context.Context, locator *jobLocator, args []string) error {
		return locator.withJobConnection(ctx, args[0], func(conn *connection, id string) error {
			return do(ctx, conn, append([]string{id}, args[1:]...))
		})
	})
}

// openJobLocator opens the places that cmd's flags select. A command that has no --store flag uses only the cluster.
func (a *app) openJobLocator(ctx context.Context, cmd *cobra.Command) (*jobLocator, error) {
	locator := &jobLocator{app: a, clientOptions: clientOptionsFromFlags(cmd), hasServerFlag: cmd.Flags().Changed("server")}
	locator.isServerConfigured = locator.clientOptions.server != ""
	locator.prefersUnfinishedJob = slices.Contains(commandsOnUnfinishedJobs, cmd.Name())
	if cmd.Flag("store") == nil {
		return locator, nil
	}
	locator.storeURL = cmd.Flag("store").Value.String()
	if locator.storeURL != "" && locator.hasServerFlag {
		return nil, usageErrorf("--store has the jobs of millrace run, and --server those of a cluster: give only one")
	}
	switch journals, err := journal.OpenExisting(ctx, locator.storeURL); {
	case err == nil:
		locator.journals = journals
	case locator.storeURL != "" && errors.Is(err, fs.ErrNotExist):
		return nil, failureError(fmt.Errorf("--store %s has no jobs of millrace run; for those of a coordinator, use --server", location.Redacted(locator.storeURL)))
	case locator.storeURL != "":
		return nil, failureError(fmt.Errorf("--store: %w", err))
	// Only log the error, because a user without a home folder can still use a cluster.
	case !errors.Is(err, fs.ErrNotExist):
		a.newLogger(a.stderr).Info("the runs of this machine can't be read", "error", err)
	}
	return locator, nil
}

func (l *jobLocator) close() {
	if l.journals != nil {
		l.journals.Close()
	}
	if l.clusterConn != nil {
		l.clusterConn.Close()
	}
}

// connectToCluster returns the connection to the cluster.
func (l *jobLocator) connectToCluster(ctx context.Context) (_ *connection, err error) {
	if l.storeURL != "" {
		return nil, usageErrorf("--store needs the ID of a job: millrace list --store shows them")
	}
	if l.clusterConn == nil {
		l.clusterConn, err = l.app.connect(ctx, l.clientOptions)
	}
	return l.clusterConn, err
}

// localRunIDPattern matches the ID of a local run. The IDs of a cluster's jobs are shorter.
var localRunIDPattern = regexp.MustCompile(`^[a-z0-9]{8}-1$`)

// findJournal returns this machine's journal of a job. For a cluster's job, that journal is the receipt that `submit`
// saved. It returns nil if the job belongs to a cluster and was submitted from another machine.
func (l *jobLocator) findJournal(ctx context.Context, id string) (found *journal.Journal, err error) {
	err = journal.ErrNotFound
	if l.journals != nil {
		found, err = l.journals.Find(ctx, id)
	}
	switch {
	case err == nil && l.hasServerFlag && isLocalRun(found):
		return nil, nil
	case err == nil:
		return found, nil
	case l.hasServerFlag, l.storeURL == "" && !localRunIDPattern.MatchString(id):
		return nil, nil
	case errors.Is(err, journal.ErrNotFound):
		err = fmt.Errorf("there is no job %s: it was removed, has expired, or ran with another --store or on another machine; millrace list shows the jobs", id)
	}
	return nil, failureError(err)
}

// isLocalRun reports whether a journal belongs to a local job of `millrace run`, and not to a cluster's job. The journal
// may be nil.
func isLocalRun(found *journal.Journal) bool { return found != nil && found.GetServer() == "" }

// withJobConnection calls a function with a job's ID, and with the connection that serves it. The word is the job's ID, name
// or key.
func (l *jobLocator) withJobConnection(ctx context.Context, idOrName string, do func(conn *connection, id string) error) error {
	id, err := l.resolveJobID(ctx, idOrName)
	if err != nil {
		return err
	}
	found, err := l.findJournal(ctx, id)
	if err != nil {
		return err
	}
	if !isLocalRun(found) {
		conn, err := l.connectToCluster(ctx)
		if err != nil {
			return err
		}
		conn.jobJournal = found
		return do(conn, id)
	}
	client, disconnect, err := found.Connect(ctx)
	if err != nil {
		return failureError(err)
	}
	defer disconnect()
	return do(&connection{Client: client, jobJournal: found, journalStoreURL: location.Redacted(l.storeURL)}, id)
}
