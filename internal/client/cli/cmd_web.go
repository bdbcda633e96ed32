package cli

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/web"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// defaultWeb is the address of the web page if --page is not set.
const defaultWeb = "127.0.0.1:7480"

func (a *app) webCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "web [ID]", Short: "Show jobs and workers in a browser",
		Long: `Serve a web page that shows jobs, streams, workers and bad records, and says why
a job is slow. It is reachable only from this machine. With an ID, the link
leads to that job, which may also be a run on this machine.

Keep the printed link to yourself: it lets a browser pause, cancel and retry
jobs, and cordon and drain workers, with your permissions. An address that is
copied from the page shows the same, but grants no action.`,
		Example: "  millrace web\n  millrace web k3x9a7qz-1\n  ssh -L 7480:127.0.0.1:7480 gateway millrace web   # for a browser elsewhere",
		Args:    cobra.MaximumNArgs(1),
	}
	listen := defaultWeb
	settings.Flags{FlagSet: cmd.Flags()}.Text(&listen, "page", "host:port", "", "the loopback address for the page; port 0 picks a free port")
	return a.inPlaces(cmd, func(ctx context.Context, p *places, args []string) error {
		if !identity.IsLocal(listen) {
			return usage("--page %s: use a loopback address such as %s; to reach it from another machine, use ssh -L", listen, defaultWeb)
		}
		if len(args) > 0 {
			return p.withJob(ctx, args[0], func(conn *connection, id string) error { return a.serveWeb(ctx, conn, listen, id) })
		}
		conn, err := p.cluster(ctx)
		if err != nil {
			return err
		}
		return a.serveWeb(ctx, conn, listen, "")
	})
}

// serveWeb serves the web page about jobs and workers until ctx is cancelled. If id is not empty, the printed link
// leads to that job.
func (a *app) serveWeb(ctx context.Context, conn *connection, listen, id string) error {
	at, err := net.Listen("tcp", listen)
	if err != nil {
		return failed(fmt.Errorf("--page: %w", err))
	}
	server, link := a.webServer(conn.webSource(ctx, id), at)
	defer context.AfterFunc(ctx, func() { server.Close() })()
	if err := a.printFact("address", link); err != nil {
		return err
	}
	if err := server.Serve(at); !errors.Is(err, http.ErrServerClosed) {
		return failed(err)
	}
	return nil
}

func (conn *connection) webSource(ctx context.Context, id string) web.Source {
	source := web.NewCluster(conn.Client, func(err error) error { return conn.callError(ctx, err) })
	source.First = id
	source.Local = isRun(conn.record)
	return source
}

// webServer returns an HTTP server for the web page, to be served on the given listener. It also returns the URL
// that the user should open.
func (a *app) webServer(source web.Source, at net.Listener) (_ *http.Server, link string) {
	const requestWithin, answerWithin = 10 * time.Second, time.Minute
	site := web.New(source)
	return &http.Server{
		Handler: site, ReadTimeout: requestWithin, WriteTimeout: answerWithin, MaxHeaderBytes: 16 << 10,
		ErrorLog: log.New(a.stderr, "millrace: web: ", 0),
	}, fmt.Sprintf("http://%s%s", at.Addr(), site.Entrance())
}

// printFact prints a value on its own line. With --json, it prints an object that maps the name to the value.
func (a *app) printFact(name, value string) error {
	if a.json {
		return a.printJSONLine(map[string]string{name: value})
	}
	return a.print("%s\n", value)
}
