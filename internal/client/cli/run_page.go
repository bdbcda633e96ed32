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
	"github.com/millrace/millrace/internal/contract/mask"
)

// runReported calls a function that runs a new job, and reports the outcome. It also applies --web.
func (a *app) runReported(ctx context.Context, r *reporter, run func() error) error {
	if !r.options.web {
		return r.finish(run(), r.printOutcome)
	}
	r.page = &web.Run{Secrets: mask.Of(r.spec).With(mask.Own())}
	r.out.SetPreview(&r.page.Preview)
	stop, err := a.serveRun(r)
	if err != nil {
		return err
	}
	defer stop()
	err = r.finish(run(), r.printOutcome)
	if r.page.JobID() == "" { // no job has started
		return err
	}
	if ctx.Err() == nil {
		// Close standard output now, because the next program in a pipeline waits for the end of the result.
		a.stdout.Close()
		if errors.Unwrap(err) != nil { // print errors that the page doesn't show, such as a full disk
			fmt.Fprintln(a.stderr, "millrace:", view.PlainLines(err.Error()))
		}
		fmt.Fprintln(a.stderr, "millrace: the page stays open until you press Ctrl-C")
		<-ctx.Done()
	}
	return err
}

// serveRun serves r.page, and prints its link, as soon as the job exists.
func (a *app) serveRun(r *reporter) (stop func(), err error) {
	at, err := net.Listen("tcp", defaultWeb) // a known port is easier to forward with ssh
	if err != nil {
		at, err = net.Listen("tcp", "127.0.0.1:0")
	}
	if err != nil {
		return nil, failed(fmt.Errorf("--web: %w", err))
	}
	server, link := a.webServer(r.page, at)
	start := sync.OnceFunc(func() {
		go server.Serve(at) //nolint:errcheck // a failure of the page must not stop the job
		// Print the link directly instead of as a note. It contains a secret key, which must not end up in the
		// --events file.
		fmt.Fprintf(r.bar, "millrace: watch the job at %s\n", link)
	})
	r.observe = func(client *api.Client, id string) func() {
		defer start()
		return r.page.Attach(client, id)
	}
	return func() { server.Close(); at.Close() }, nil
}
