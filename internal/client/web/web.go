// Package web serves the pages about jobs and workers. It decides who may view them and who may perform actions,
// and when the coordinator is queried. Package page draws the pages, and the caller chooses the address and the
// credentials.
package web

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/web/page"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// Source provides a site's data: a Cluster or a Run.
type Source interface {
	inspect(context.Context, *pb.InspectRequest) (*pb.InspectResponse, error)
	// job adds the result, the program output and the bad records to a job's detail.
	job(context.Context, *pb.JobDetail) page.Job
	writeLogs(ctx context.Context, to io.Writer, id string) error
	// act applies an action to the job or worker with this name.
	act(ctx context.Context, a action, name string) error
}

// Site is the http.Handler for the pages of one Source.
type Site struct {
	views
	source Source
	// viewKey permits viewing, and is part of each page's URL. actionKey permits actions, and never appears in a
	// page or in a page's URL.
	viewKey, actionKey string
	pages              http.Handler
	origins            http.CrossOriginProtection
}

// New returns a site with new random access keys.
func New(source Source) *Site {
	s := &Site{source: source, viewKey: rand.Text(), actionKey: rand.Text()}
	s.views = views{poller: newPoller(source.inspect), maySearch: true}
	mux := http.NewServeMux()
	mux.Handle("GET /{$}", s.show(s.home))
	mux.Handle("GET /cluster", s.show(s.cluster))
	mux.Handle("GET /workers/{name}", s.show(s.worker))
	mux.Handle("GET /bad", s.show(s.badRecords))
	mux.Handle("GET /jobs/{id}", s.show(s.job))
	mux.HandleFunc("GET /jobs/{id}/report", s.report)
	mux.HandleFunc("GET /jobs/{id}/logs", s.logs)
	for _, a := range actions {
		mux.Handle("POST /"+a.on+"/{name}/"+a.verb, s.perform(a))
	}
	s.pages = http.StripPrefix("/"+s.viewKey, mux)
	return s
}

// Root returns the path of the home page. This path permits viewing, but no actions.
func (s *Site) Root() string { return "/" + s.viewKey + "/" }

// maxFormBytes limits a request's body, which holds only a key.
const maxFormBytes = 4 << 10

// ServeHTTP checks a request's host, origin and key, and answers it.
func (s *Site) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	setSecurityHeaders(w)
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	host := (&url.URL{Host: r.Host}).Hostname()
	first, _, hasSlash := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	switch {
	// Refuse other host names. This prevents DNS rebinding, in which an attacker's name resolves to this machine.
	case !identity.IsLoopbackAddress(net.JoinHostPort(host, "")):
		http.Error(w, "use the address that millrace printed", http.StatusMisdirectedRequest)
	case s.origins.Check(r) != nil:
		http.Error(w, "the request comes from another site", http.StatusForbidden)
	case sameKey(first, s.viewKey) && hasSlash:
		s.pages.ServeHTTP(w, r)
	case sameKey(first, s.viewKey):
		http.Redirect(w, r, s.Root(), http.StatusSeeOther)
	case sameKey(first, s.actionKey) || s.hasActionKey(r):
		s.enter(w)
	default:
		send(w, r, http.StatusUnauthorized, page.Frame{Root: "/"}, page.Problem{
			Title: "This page needs its link", Text: "Millrace prints a new link each time that it starts.", AskForKey: true,
		})
	}
}

var securityHeaders = map[string]string{
	"Cache-Control": "no-store", "Referrer-Policy": "same-origin", "X-Content-Type-Options": "nosniff", "X-Frame-Options": "DENY",
	"Cross-Origin-Resource-Policy": "same-origin", "Cross-Origin-Opener-Policy": "same-origin",
}

func setSecurityHeaders(w http.ResponseWriter) {
	for name, value := range securityHeaders {
		w.Header().Set(name, value)
	}
	w.Header().Set("Content-Security-Policy", page.Policy())
}

func (s *Site) frame(overview *pb.Overview) page.Frame {
	_, local := s.source.(*Run)
	if cluster, ok := s.source.(*Cluster); ok {
		local = cluster.Local
	}
	return page.Frame{Root: s.Root(), Local: local, Overview: overview, Zone: time.Local}
}

// fail answers with a page about an error.
func (s *Site) fail(w http.ResponseWriter, r *http.Request, title string, err error) {
	status := http.StatusBadGateway
	switch api.CodeOf(err) {
	case api.NotFound:
		status = http.StatusNotFound
	case api.Invalid:
		status = http.StatusBadRequest
	case api.Conflict:
		status = http.StatusConflict
	case api.Forbidden:
		status = http.StatusForbidden
	}
	send(w, r, status, s.frame(nil), page.Problem{
		Title:     title,
		Text:      err.Error(),
		Temporary: r.Method == http.MethodGet && status >= http.StatusInternalServerError,
	})
}

const htmlType = "text/html; charset=utf-8"

// send answers with a page, unless the browser has the same page already.
func send(w http.ResponseWriter, r *http.Request, status int, frame page.Frame, v page.View) {
	html, err := page.Render(frame, v)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	tag := fmt.Sprintf(`"%.16x"`, sha256.Sum256(html))
	w.Header().Set("ETag", tag)
	if status == http.StatusOK && r.Header.Get("If-None-Match") == tag {
		w.WriteHeader(http.StatusNotModified)
		return
	}
	w.Header().Set("Content-Type", htmlType)
	w.WriteHeader(status)
	w.Write(html) //nolint:errcheck // the browser has disconnected
}
