package cli

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/identity"
	"github.com/millrace/millrace/internal/web"
)

// defaultWeb is the address of the web page if --page is not set.
const defaultWeb = "127.0.0.1:7480"

func (a *app) webCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "web", Short: "Show jobs and workers in a browser",
		Long: `Serve a read-only web page that shows jobs, their plans and the workers.

The page uses your permissions. It is reachable only from this machine, and only
with the key in the printed address.`,
		Example: "  millrace web\n  ssh -L 7480:127.0.0.1:7480 gateway millrace web   # for a browser elsewhere",
		Args:    cobra.NoArgs,
	}
	o := addClientFlags(cmd)
	listen := defaultWeb
	settings.Flags{FlagSet: cmd.Flags()}.Text(&listen, "page", "host:port", "", "the loopback address for the page; port 0 picks a free port")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if !identity.IsLocal(listen) {
			return usage("--page %s: use a loopback address such as %s; to reach it from another machine, use ssh -L", listen, defaultWeb)
		}
		return a.withConnection(cmd.Context(), o, func(conn *connection) error { return a.serveWeb(cmd.Context(), conn, listen) })
	}
	return cmd
}

// serveWeb serves the web page about jobs and workers until ctx is cancelled.
func (a *app) serveWeb(ctx context.Context, conn *connection, listen string) error {
	at, err := net.Listen("tcp", listen)
	if err != nil {
		return failed(fmt.Errorf("--page: %w", err))
	}
	site := &web.Site{Key: rand.Text(), Client: conn.AllowStale(), State: conn.clusterState, JobReport: jobReport, CallError: conn.callError}
	const requestWithin, answerWithin = 10 * time.Second, time.Minute
	server := &http.Server{
		Handler: site.Handler(), ReadTimeout: requestWithin, WriteTimeout: answerWithin, MaxHeaderBytes: 16 << 10,
		ErrorLog: log.New(a.stderr, "millrace: web: ", 0),
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	address := fmt.Sprintf("http://%s%s", at.Addr(), site.Home())
	if a.json {
		err = a.printJSONLine(map[string]string{"address": address})
	} else {
		err = a.print("%s\n", address)
	}
	if err != nil {
		return err
	}
	if err := server.Serve(at); !errors.Is(err, http.ErrServerClosed) {
		return failed(err)
	}
	return nil
}
