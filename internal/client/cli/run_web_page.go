package cli

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/client/web"
	"github.com/millrace/millrace/internal/contract/redact"
)

// runAndReport calls run to run a new job, and reports the outcome. With --web, it also serves a page about the job,
// and keeps serving it after the job has ended, until the user presses Ctrl-C.
func (a *app) runAndReport(ctx context.Context, r *jobReporter, run func() error) error {
	if !r.options.servesWebPage {
		return r.finishReport(run(), r.printOutcome)
	}

	r.webPage = &web.RunSource{Secrets: redact.JobSecrets(r.spec).Union(redact.ProcessEnvSecrets())}
	r.resultWriter.SetPreview(&r.webPage.Preview)
	stop, err := a.serveJobWebPage(r)
	if err != nil {
		return err
	}
	defer stop()

	err = r.finishReport(run(), r.printOutcome)
	if jobHasStarted := r.webPage.JobID() != ""; !jobHasStarted || ctx.Err() != nil {
		return err
	}

	// Close standard output now, because the next program in a pipeline waits for the end of the result.
	a.stdout.Close()
	if errors.Unwrap(err) != nil { // print errors that the page doesn't show, such as a full disk
		fmt.Fprintln(a.stderr, "millrace:", view.SanitizeError(err.Error()))
	}
	fmt.Fprintln(a.stderr, "millrace: the page stays open until you press Ctrl-C")
	<-ctx.Done()
	return err
}

// serveJobWebPage reserves a port for r.webPage. It starts to serve the page, and prints its link, as soon as the
// runner has created the job.
func (a *app) serveJobWebPage(r *jobReporter) (stop func(), err error) {
	listener, err := net.Listen("tcp", defaultWebAddr) // a known port is easier to forward with ssh
	if err != nil {
		listener, err = net.Listen("tcp", "127.0.0.1:0")
	}
	if err != nil {
		return nil, failureError(fmt.Errorf("--web: %w", err))
	}

	server, link := a.newWebPageServer(r.webPage, listener)
	start := sync.OnceFunc(func() {
		go server.Serve(listener) //nolint:errcheck // a failure of the page must not stop the job
		// Print the link directly instead of as a note. It contains a secret key, which must not end up in the
		// --events file.
		fmt.Fprintf(r.bar, "millrace: watch the job at %s\n", link)
	})
	r.attachWebPage = func(client *api.Client, id string) func() {
		defer start()
		return r.webPage.Attach(client, id)
	}
	return func() { server.Close(); listener.Close() }, nil
}
