package cli

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/web"
	"github.com/millrace/millrace/internal/cluster/identity"
)

const (
	// defaultWebAddr is the address of the web page if --page is not set.
	defaultWebAddr = "127.0.0.1:7480"
	// loginRenewalCheckInterval is how often a shared page checks whether its certificate is due for renewal.
	loginRenewalCheckInterval = time.Minute
)

func (a *app) webCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "web [ID]", Short: "Show jobs and workers in a browser",
		Long: `Serve a web page that shows jobs, streams, workers and bad records, and says why
a job is slow. Without --share, the page is reachable only from this machine.
If you pass the ID of a cluster job or a local run, the printed link opens that
job.

Keep the printed link to yourself: it lets a browser pause, cancel and retry
jobs, and cordon and drain workers, with your permissions. A URL that you copy
from the open page shows the same information, but is read-only.

Use --share to serve a read-only page for a team. The shared page accepts any
host name, and its link stays valid after a restart. It shows no query, command,
error text or data. It is served over plain HTTP, so put a proxy with TLS in
front of it.`,
		Example: `  millrace web
  millrace web k3x9a7qz-1
  ssh -L 7480:127.0.0.1:7480 gateway millrace web   # for a browser elsewhere
  millrace web --share team.secret                  # read-only, behind a proxy`,
		Args: cobra.MaximumNArgs(1),
	}

	listen := defaultWebAddr
	var secretFile string
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.AddString(&listen, "page", "host:port", "", "the address for the page; port 0 picks a free port")
	f.AddString(&secretFile, "share", "file", "", "serve a read-only page for a team; its link contains the secret from this file, which is created if it is missing")

	return a.asJobLocatorCommand(cmd, func(ctx context.Context, locator *jobLocator, args []string) error {
		// Without --share, the link grants the user's own permissions, so the page must stay on loopback.
		switch isLocal := identity.IsLoopbackAddress(listen); {
		case secretFile != "" && len(args) > 0:
			return usageErrorf("--share shows all jobs of a cluster, and not only %s: leave out the ID, and add jobs/ID to the link", args[0])
		case secretFile != "" && !isLocal && !locator.clientOptions.insecure:
			return usageErrorf("--page %s: the page speaks plain HTTP, so the network could read its secret: "+
				"use a loopback address such as %s behind a proxy with TLS, or add --insecure", listen, defaultWebAddr)
		case secretFile != "":
			return a.serveSharedWeb(ctx, locator, listen, secretFile)
		case !isLocal:
			return usageErrorf("--page %s: use a loopback address such as %s; to reach it from another machine, use ssh -L or --share", listen, defaultWebAddr)
		case len(args) > 0:
			return locator.withJobConnection(ctx, args[0], func(conn *connection, id string) error {
				return a.serveWeb(ctx, conn, listen, id)
			})
		}

		conn, err := locator.connectToCluster(ctx)
		if err != nil {
			return err
		}
		return a.serveWeb(ctx, conn, listen, "")
	})
}

// serveWeb serves the web page about jobs and workers until ctx is cancelled. If id is not empty, the printed link
// leads to that job.
func (a *app) serveWeb(ctx context.Context, conn *connection, listen, id string) error {
	listener, err := net.Listen("tcp", listen)
	if err != nil {
		return failureError(fmt.Errorf("--page: %w", err))
	}
	server, link := a.newWebPageServer(conn.newWebDataSource(ctx, id), listener)
	return a.serveUntilDone(ctx, server, listener, link)
}

// serveSharedWeb serves the read-only page of the cluster until ctx is cancelled.
func (a *app) serveSharedWeb(ctx context.Context, locator *jobLocator, listen, secretFile string) error {
	userOptions := *locator.clientOptions // a copy, because connecting fills in the login's files
	conn, err := locator.connectToCluster(ctx)
	if err != nil {
		return err
	}

	logger := a.newLogger(a.stderr)
	secret, err := web.LoadSecret(secretFile, logger)
	if err != nil {
		return usageErrorf("--share: %w", err)
	}
	listener, err := net.Listen("tcp", listen)
	if err != nil {
		return failureError(fmt.Errorf("--page: %w", err))
	}

	var renewing sync.WaitGroup
	defer renewing.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	renewing.Go(func() { a.renewLoginPeriodically(ctx, userOptions) })

	site := web.NewSharedSite(conn.newWebDataSource(ctx, ""), secret, logger)
	fileperm.RestrictToOwner(a.stdout) // the link has the secret
	link := fmt.Sprintf("http://%s%s", listener.Addr(), site.RootPath())
	server := a.newHTTPServer(site)
	return a.serveUntilDone(ctx, server, web.LimitConnections(server, listener, logger), link)
}

// renewLoginPeriodically renews the certificate from `millrace login` whenever it is due, until ctx is cancelled. A
// shared page runs for longer than a certificate lasts.
func (a *app) renewLoginPeriodically(ctx context.Context, userOptions clientOptions) {
	tick := time.Tick(loginRenewalCheckInterval)
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick:
		}
		if err := a.applySavedLogin(ctx, new(userOptions)); err != nil && ctx.Err() == nil {
			a.newLogger(a.stderr).Warn("the login is not renewed", "error", err)
		}
	}
}

// serveUntilDone prints the link, and runs the server until ctx is cancelled.
func (a *app) serveUntilDone(ctx context.Context, server *http.Server, listener net.Listener, link string) error {
	defer context.AfterFunc(ctx, func() { server.Close() })()
	if err := a.printNamedValue("address", link); err != nil {
		return err
	}
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return failureError(err)
	}
	return nil
}

func (conn *connection) newWebDataSource(ctx context.Context, id string) web.DataSource {
	source := web.NewClusterSource(conn.Client, func(err error) error { return conn.wrapRPCError(ctx, err) })
	source.Address = conn.server
	source.InitialJobID = id
	source.IsLocalRun = isLocalRun(conn.jobJournal)
	return source
}

// newWebPageServer returns an HTTP server for the web page, to be served on the given listener. It also returns the URL
// that the user should open.
func (a *app) newWebPageServer(source web.DataSource, listener net.Listener) (_ *http.Server, link string) {
	site := web.New(source)
	return a.newHTTPServer(site), fmt.Sprintf("http://%s%s", listener.Addr(), site.LoginPath())
}

func (a *app) newHTTPServer(site http.Handler) *http.Server {
	const readTimeout, writeTimeout = 10 * time.Second, time.Minute
	return &http.Server{
		Handler: site, ReadTimeout: readTimeout, WriteTimeout: writeTimeout, MaxHeaderBytes: 16 << 10,
		ErrorLog: log.New(a.stderr, "millrace: web: ", 0),
	}
}

// printNamedValue prints a value on its own line. With --json, it prints an object that maps the name to the value.
func (a *app) printNamedValue(name, value string) error {
	if a.wantsJSON {
		return a.printJSONLine(map[string]string{name: value})
	}
	return a.printf("%s\n", value)
}
