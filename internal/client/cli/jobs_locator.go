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

// This file finds the job that a command such as `millrace get` or `millrace retry` refers to. A job is in one of two
// places:
//
//   - A local run was started by `millrace run`, which saved it in a journal on this machine, or in its --store.
//   - A cluster's job is on its coordinator. If it was submitted from this machine, it also has a journal here, called
//     a submission record, which records details such as the job's server, key and output file.
//
// Both places offer the same gRPC service, so a command receives a connection and rarely needs to distinguish them. By
// default both are searched; --server restricts the search to the cluster, and --store to the runs in that store.

// jobLocator looks up jobs in this machine's journals and on a cluster.
type jobLocator struct {
	app                  *app
	clientOptions        *clientOptions
	hasServerFlag        bool   // --server is on the command line, so local runs are ignored
	isServerConfigured   bool   // --server or its setting has a value
	storeURL             string // from --store; if set, the cluster is ignored
	prefersUnfinishedJob bool   // the command is in commandsNeedingUnfinishedJob

	journals    *journal.Store // this machine's journals of past runs; nil if there are none
	clusterConn *connection    // nil until the cluster is needed

	sawClusterSubmission bool // listLocalRuns has come across a job that was submitted to a cluster
}

// searchesLocalRuns reports whether there are journals, and the command should consider the local runs in them.
func (l *jobLocator) searchesLocalRuns() bool { return l.journals != nil && !l.hasServerFlag }

// searchesCluster reports whether the command may contact the cluster.
func (l *jobLocator) searchesCluster() bool { return l.storeURL == "" }

// asJobLocatorCommand makes cmd a command that works on both local runs and a cluster's jobs, and returns cmd.
func (a *app) asJobLocatorCommand(
	cmd *cobra.Command, do func(ctx context.Context, locator *jobLocator, args []string) error,
) *cobra.Command {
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

// asSingleJobCommand is like asJobLocatorCommand, for a command whose first argument is a job's ID, name or key. It
// resolves that argument, so the function always receives the ID in args[0].
func (a *app) asSingleJobCommand(cmd *cobra.Command, do func(ctx context.Context, conn *connection, args []string) error) *cobra.Command {
	return a.asJobLocatorCommand(cmd, func(ctx context.Context, locator *jobLocator, args []string) error {
		return locator.withJobConnection(ctx, args[0], func(conn *connection, id string) error {
			return do(ctx, conn, append([]string{id}, args[1:]...))
		})
	})
}

// openJobLocator returns a locator for cmd's flags, which the caller must close. If cmd doesn't define --store, the
// locator opens no journals, and so finds only the cluster's jobs.
func (a *app) openJobLocator(ctx context.Context, cmd *cobra.Command) (*jobLocator, error) {
	options := clientOptionsFromFlags(cmd)
	locator := &jobLocator{
		app:                  a,
		clientOptions:        options,
		hasServerFlag:        cmd.Flags().Changed("server"),
		isServerConfigured:   options.server != "",
		prefersUnfinishedJob: slices.Contains(commandsNeedingUnfinishedJob, cmd.Name()),
	}
	if cmd.Flag("store") == nil {
		return locator, nil
	}

	locator.storeURL = cmd.Flag("store").Value.String()
	if locator.storeURL != "" && locator.hasServerFlag {
		return nil, usageErrorf("--store selects the jobs of millrace run, whereas --server selects the jobs of a cluster: give only one")
	}
	if err := locator.openJournals(ctx); err != nil {
		return nil, err
	}
	return locator, nil
}

// openJournals sets l.journals. Failing to open them is an error only if the user named them with --store, because a
// user without a home folder can still use a cluster.
func (l *jobLocator) openJournals(ctx context.Context) error {
	switch journals, err := journal.OpenExisting(ctx, l.storeURL); {
	case err == nil:
		l.journals = journals
	case l.storeURL != "" && errors.Is(err, fs.ErrNotExist):
		return failureError(fmt.Errorf("--store %s has no jobs of millrace run; for those of a coordinator, use --server",
			location.Redacted(l.storeURL)))
	case l.storeURL != "":
		return failureError(fmt.Errorf("--store: %w", err))
	case !errors.Is(err, fs.ErrNotExist):
		l.app.newLogger(l.app.stderr).Info("the runs of this machine can't be read", "error", err)
	}
	return nil
}

func (l *jobLocator) close() {
	if l.journals != nil {
		l.journals.Close()
	}
	if l.clusterConn != nil {
		l.clusterConn.Close()
	}
}

// connectToCluster returns the connection to the cluster. It connects on first use, so that commands about local runs
// work without a cluster.
func (l *jobLocator) connectToCluster(ctx context.Context) (_ *connection, err error) {
	if !l.searchesCluster() {
		return nil, usageErrorf("--store needs the ID of a job: millrace list --store shows them")
	}
	if l.clusterConn == nil {
		l.clusterConn, err = l.app.connect(ctx, l.clientOptions)
	}
	return l.clusterConn, err
}

// localRunIDPattern matches the ID of a local run. The IDs of a cluster's jobs are shorter.
var localRunIDPattern = regexp.MustCompile(`^[a-z0-9]{8}-1$`)

// findJournal returns the journal of a local run, or the submission record of a cluster's job. It returns nil without
// an error if the caller should ask the cluster without a submission record, for example because the job was submitted
// from another machine.
func (l *jobLocator) findJournal(ctx context.Context, id string) (*journal.Journal, error) {
	found, err := l.readJournal(ctx, id)
	if err != nil {
		if l.mayBeOnCluster(id) {
			return nil, nil
		}
		if errors.Is(err, journal.ErrNotFound) {
			err = fmt.Errorf("there is no job %s: it was removed, has expired, or ran with another --store or on another machine; millrace list shows the jobs", id)
		}
		return nil, failureError(err)
	}

	if isLocalRun(found) && l.hasServerFlag {
		return nil, nil // --server ignores local runs
	}
	return found, nil
}

// readJournal returns the journal with the given ID, or journal.ErrNotFound if there is none.
func (l *jobLocator) readJournal(ctx context.Context, id string) (*journal.Journal, error) {
	if l.journals == nil {
		return nil, journal.ErrNotFound
	}
	return l.journals.Find(ctx, id)
}

// mayBeOnCluster reports whether to ask the cluster about a job that has no readable journal.
func (l *jobLocator) mayBeOnCluster(id string) bool {
	return l.hasServerFlag || l.searchesCluster() && !localRunIDPattern.MatchString(id)
}

// isLocalRun reports whether a journal belongs to a local job of `millrace run`, and not to a cluster's job. The
// journal may be nil.
func isLocalRun(j *journal.Journal) bool { return j != nil && j.GetServer() == "" }

// withJobConnection resolves a job's ID, name or key, and calls do with the ID and a connection to the cluster or local
// run that has the job. The connection must not be used after do returns.
func (l *jobLocator) withJobConnection(ctx context.Context, idOrName string, do func(conn *connection, id string) error) error {
	conn, id, release, err := l.locateJob(ctx, idOrName)
	if err != nil {
		return err
	}
	defer release()
	return do(conn, id)
}

// locateJob is like withJobConnection, but returns the connection, which is valid until the caller calls release.
func (l *jobLocator) locateJob(ctx context.Context, idOrName string) (_ *connection, id string, release func(), err error) {
	id, err = l.resolveJobID(ctx, idOrName)
	if err != nil {
		return nil, "", nil, err
	}

	found, err := l.findJournal(ctx, id)
	if err != nil {
		return nil, "", nil, err
	}

	if !isLocalRun(found) {
		shared, err := l.connectToCluster(ctx)
		if err != nil {
			return nil, "", nil, err
		}
		conn := *shared // jobs share the client, but each has its own journal
		conn.jobJournal = found
		return &conn, id, func() {}, nil
	}

	client, disconnect, err := found.Connect(ctx)
	if err != nil {
		return nil, "", nil, failureError(err)
	}
	return &connection{Client: client, jobJournal: found, journalStoreURL: location.Redacted(l.storeURL)}, id, disconnect, nil
}
