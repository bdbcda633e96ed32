package web

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"fmt"
	"html"
	"net/http"
	"net/url"
	"path"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/web/page"
)

// This file implements the buttons of the pages. Anyone with a page's URL may view it, but an action also requires the
// site's action key. The link that Millrace prints leads to a login page, which stores that key in the browser, and the
// pages' script then adds it to each form.

// buttonAction describes the effect of a button.
type buttonAction struct {
	targetKind, verb string
	// worksInLocalRun means that the action also works in a RunSource, whose workers and coordinator end with the job.
	worksInLocalRun bool
	call            func(ctx context.Context, c *api.Client, name string) (any, error)
}

const targetJobs, targetWorkers = "jobs", "workers"

var buttonActions = []buttonAction{
	{targetJobs, "pause", true, func(ctx context.Context, c *api.Client, id string) (any, error) { return c.Pause(ctx, id) }},
	{targetJobs, "resume", true, func(ctx context.Context, c *api.Client, id string) (any, error) { return c.Resume(ctx, id) }},
	{targetJobs, "retry", false, func(ctx context.Context, c *api.Client, id string) (any, error) { return c.Retry(ctx, id) }},
	{targetJobs, "cancel", true, func(ctx context.Context, c *api.Client, id string) (any, error) {
		return c.Cancel(ctx, id, "on the web page")
	}},
	{targetWorkers, "cordon", false, func(ctx context.Context, c *api.Client, name string) (any, error) {
		return c.Cordon(ctx, workerSelector(name))
	}},
	{targetWorkers, "uncordon", false, func(ctx context.Context, c *api.Client, name string) (any, error) {
		return c.Uncordon(ctx, workerSelector(name))
	}},
	{targetWorkers, "drain", false, func(ctx context.Context, c *api.Client, name string) (any, error) {
		const noDeadline = -1
		return c.Drain(ctx, workerSelector(name), noDeadline)
	}},
}

func workerSelector(name string) *pb.WorkerSelector { return &pb.WorkerSelector{Names: []string{name}} }

// actionHandler returns the handler of an action's form.
func (s *Site) actionHandler(a buttonAction) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		name := r.PathValue("name")
		if !s.hasActionKey(r) {
			writePage(w, r, http.StatusForbidden, s.pageFrame(nil), page.Problem{
				Title: "This link only shows jobs and workers, and permits no actions", AskForKey: true,
				Text: fmt.Sprintf("To %s %s, enter the link that Millrace printed when it started.", a.verb, name),
			})
			return
		}

		if err := s.performAndAwaitAction(r.Context(), a, name); err != nil {
			s.writeErrorPage(w, r, fmt.Sprintf("Can't %s %s", a.verb, name), err)
			return
		}

		back := s.pathAfterAction(a, name, r.Referer())
		if r.PostFormValue("entered") != "" { // the user has typed the key, so the browser doesn't have it yet
			s.serveLoginPage(w, back)
			return
		}
		http.Redirect(w, r, back, http.StatusSeeOther)
	}
}

// actionPatience is how long a button waits for its action. It is longer than pagePatience, because an action is written
// to the store.
const actionPatience = 5 * time.Second

// performAndAwaitAction performs an action. If the coordinator is slow, the action continues after the function has
// returned an error, so that an operator can still cancel the job that overloads the coordinator.
func (s *Site) performAndAwaitAction(ctx context.Context, a buttonAction, name string) error {
	var err error
	call := startCall(func(ctx context.Context) {
		err = s.source.performAction(ctx, a, name)
		s.cache.invalidate()
	})
	if !call.await(ctx, actionPatience) {
		return fmt.Errorf("the %s has not answered yet, so the action may still take effect", s.coordinatorName())
	}
	return err
}

// pathAfterAction returns the page to show after an action. Its fragment names the element that contains the action's
// button, to which the pages' script returns the focus.
func (s *Site) pathAfterAction(a buttonAction, name, referer string) string {
	back, element := s.jobPath(name), "head"
	if a.targetKind == targetWorkers {
		back, element = s.RootPath()+"cluster", "worker-"+name
	}

	// Go back to the referring URL, so that a list keeps its filters, and a worker's page stays open. A drained worker
	// will soon have no page.
	switch from, err := url.Parse(referer); {
	case err != nil:
	case from.Path == back:
		back = from.RequestURI()
	case from.Path == s.RootPath()+a.targetKind+"/"+name && a.verb != "drain":
		back, element = from.RequestURI(), "head"
	}
	return back + "#" + url.PathEscape(element)
}

func (s *Site) jobPath(id string) string { return s.RootPath() + "jobs/" + url.PathEscape(id) }

// LoginPath returns the URL path to give to the user who starts the site. Opening this path authorizes the browser
// to perform actions, and redirects to the first page.
func (s *Site) LoginPath() string { return "/" + s.actionKey }

func constantTimeEqual(given, key string) bool {
	return subtle.ConstantTimeCompare([]byte(given), []byte(key)) == 1
}

// hasActionKey reports whether a form contains the action key. The user may enter either the key itself, or the
// whole link that ends with the key.
func (s *Site) hasActionKey(r *http.Request) bool {
	return constantTimeEqual(path.Base(strings.TrimSpace(r.PostFormValue("key"))), s.actionKey)
}

// firstPagePath returns the page to which the printed link leads.
func (s *Site) firstPagePath() string {
	if run, ok := s.source.(*RunSource); ok {
		return s.jobPath(run.JobID())
	}
	if cluster, ok := s.source.(*ClusterSource); ok && cluster.InitialJobID != "" {
		return s.jobPath(cluster.InitialJobID)
	}
	return s.RootPath()
}

// serveLoginPage puts the action key into the browser's local storage, and leads on to the path next. The pages' script
// takes the key from there and adds it to forms. A cookie would leak the key, because browsers send cookies to every
// port of a host.
func (s *Site) serveLoginPage(w http.ResponseWriter, next string) {
	script := fmt.Sprintf(`localStorage.setItem("millrace-key", %q)`, s.actionKey)
	hash := sha256.Sum256([]byte(script))
	w.Header().Set("Content-Security-Policy",
		"default-src 'none'; img-src data:; script-src 'sha256-"+base64.StdEncoding.EncodeToString(hash[:])+"'")
	w.Header().Set("Referrer-Policy", "no-referrer")
	w.Header().Set("Refresh", "0; url="+next)
	w.Header().Set("Content-Type", htmlContentType)
	fmt.Fprintf(w, `<!doctype html><html lang="en"><meta name="color-scheme" content="light dark"><link rel="icon" href="data:,">`+
		`<title>Millrace</title><script>%s</script><a href="%s">Open Millrace</a>`, script, html.EscapeString(next))
}
